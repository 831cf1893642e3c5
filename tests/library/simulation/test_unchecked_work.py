"""The owner's node knows which work of a lone member it has not checked."""

from dataclasses import replace

import pytest

from p2pdiloco.protocol.events import ModelEvaluated
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.order_runs import STRATEGIES
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World

pytestmark = pytest.mark.slow


class Night:
    """An owner whose node has just started and is paused, and a friend."""

    def __init__(self) -> None:
        swarm = STRATEGIES["scaled"](Swarm(num_machines=2, owner_trains=True, state_bytes=400_000))
        self.world = World(3, swarm)
        self.peer, self.friend = self.world.machines.values()
        self.world.set_paused(self.peer, True)
        self.world.start(self.peer)

    def run(self, seconds: float, *starting: Machine) -> None:
        for machine in starting:
            self.world.start(machine)
        self.world.run(until=self.world.now + seconds)

    def leave_friend_alone(self) -> None:
        self.world.set_paused(self.peer, False)
        self.run(30, self.friend)
        self.world.set_paused(self.peer, True)

    def blind_the_peer(self, monkeypatch: pytest.MonkeyPatch) -> None:
        evaluate = self.world.model_checks._evaluate

        def without_memory(machine: Machine) -> ModelEvaluated:
            found = evaluate(machine)
            return replace(found, loss=None) if machine is self.peer else found

        monkeypatch.setattr(self.world.model_checks, "_evaluate", without_memory)

    def unchecked(self) -> list[str]:
        kept = self.world.node(self.peer.name).state.trial.kept_unchecked
        return [work.peer for work in kept.values()]


@pytest.fixture
def night() -> Night:
    return Night()


def test_work_that_passes_its_trial_is_not_remembered(night: Night) -> None:
    night.leave_friend_alone()
    night.run(80)
    assert night.world.model_checks.num_trials and not night.unchecked()


@pytest.mark.exhaustive
def test_work_is_remembered_after_evaluations_that_keep_failing(night: Night) -> None:
    night.leave_friend_alone()
    night.world.model_checks.failing[night.peer.name] = 1000
    night.run(280)
    assert night.unchecked() == [night.friend.name]


def test_unchecked_work_outlasts_a_restart_and_the_owners_own_training(
    night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    night.blind_the_peer(monkeypatch)
    night.leave_friend_alone()
    night.run(80)
    night.world.leave(night.friend)
    night.run(10)
    night.world.crash(night.peer)
    night.run(1, night.peer)
    assert night.unchecked() == [night.friend.name]
    night.world.set_paused(night.peer, False)
    night.run(30)
    assert night.unchecked() == [night.friend.name]


def test_the_only_members_work_gets_no_trial_and_is_remembered(night: Night) -> None:
    night.run(40, night.friend)
    assert not night.world.model_checks.num_trials and night.unchecked() == [night.friend.name]
