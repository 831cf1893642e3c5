"""A machine that is always answering pauses its merges as far as it may, and loses nothing."""

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from simulated_swarms import SCALED, SWARMS

from p2pdiloco.pacing.pauses import PauseLog
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.network import Link
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World

SERVER = PeerId("machine-000")
JOB_S = 0.3
PAUSE_S = 0.1
SECONDS = 200


class ServingWorld(World):
    """Runs the server's computations in order. If it `yields`, each first pauses while it may."""

    def __init__(self, swarm: Swarm, *, yields: bool, mbit: float = 20) -> None:
        self.notes: list[str] = []
        super().__init__(1, swarm, lambda _at, _who, text: self.notes.append(text))
        self.log = PauseLog()
        self._yields = yields
        self._jobs: deque[tuple[float, Callable[[], None]]] = deque()
        for name in self.machines:
            self.network.attach(name, Link(up_mbit_s=mbit, latency_s=0.02))
        self.start_all()

    def compute(self, machine: Machine, duration_s: float, done: Callable[[], None]) -> None:
        if machine.name != SERVER:
            super().compute(machine, duration_s, done)
            return
        self._jobs.append((self.now, done))
        if len(self._jobs) == 1:
            self.soon(machine, 0.0, partial(self._pause_or_work, machine))

    def _pause_or_work(self, machine: Machine) -> None:
        allowance = self.node(SERVER).read.pause_allowance() if self._yields else None
        now = machine.clock.shows(self.now)
        queued_s = self.now - self._jobs[1][0] if len(self._jobs) > 1 else 0.0
        if self.log.may_pause(allowance, now, queued_s):
            self.log.add_pause(now, now + PAUSE_S)
            self.soon(machine, PAUSE_S, partial(self._pause_or_work, machine))
        else:
            self.soon(machine, JOB_S, partial(self._finish, machine))

    def _finish(self, machine: Machine) -> None:
        self.log.add_job(JOB_S)
        _, done = self._jobs.popleft()
        if self._jobs:
            self.soon(machine, 0.0, partial(self._pause_or_work, machine))
        done()

    def missed(self) -> list[Record]:
        return [record for record in self.records.values() if not record.tokens_of(SERVER)]


def new_run(num_machines: int, step_s: float, **changes: Any) -> Swarm:
    machines = Swarm(num_machines=num_machines, step_s=step_s, step_spread=0, state_bytes=1000)
    return replace(machines.with_defaults(20 * 10**6), **changes)


@pytest.mark.parametrize(
    ("swarm", "mbit"),
    [
        pytest.param(new_run(1, 1.0), 20, id="alone", marks=pytest.mark.exhaustive),
        pytest.param(new_run(2, 0.5, quorum=2, num_fragments=1, inner_steps=32), 50, id="needed"),
        pytest.param(
            new_run(3, 0.5, num_fragments=1, inner_steps=32),
            50,
            id="not needed",
            marks=pytest.mark.exhaustive,
        ),
        pytest.param(new_run(3, 0.5), 5, id="full links", marks=pytest.mark.exhaustive),
        pytest.param(new_run(4, 5.0), 20, id="long steps", marks=pytest.mark.exhaustive),
    ],
)
def test_pauses_cost_no_round_and_no_turn_to_lead(swarm: Swarm, mbit: float) -> None:
    plain = ServingWorld(swarm, yields=False, mbit=mbit)
    yielding = ServingWorld(swarm, yields=True, mbit=mbit)
    plain.run(SECONDS)
    yielding.run(SECONDS)
    assert yielding.log.total_s > 0.05 * SECONDS
    assert len(yielding.missed()) <= len(plain.missed())
    assert not [note for note in yielding.notes if "passed over" in note]
    assert len(yielding.records) >= 0.9 * len(plain.records)


@pytest.mark.parametrize("name", ["fixed", "diloco", "gossip"])
def test_nothing_pauses_without_planned_rounds(name: str) -> None:
    world = ServingWorld(SWARMS[name], yields=True)
    world.run(30)
    assert world.log.total_s == 0


def test_the_last_merges_do_not_pause() -> None:
    world = ServingWorld(replace(SCALED, inner_steps=16), yields=True)
    world.run(40)
    node = world.node(SERVER)
    assert world.log.total_s > 0
    world.owner.issue(Finish())
    while not node.state.is_ending:
        world.run(world.now + PAUSE_S)
    assert node.read.pause_allowance() is None
