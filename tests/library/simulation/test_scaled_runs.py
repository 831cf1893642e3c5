"""The end of a scaled run, where a dense merge takes far longer than the rounds before it."""

from functools import partial

import pytest
from cases import exhaustive

from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.protocol import actions
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco.protocol.wire import RoundOpened
from p2pdiloco.simulation.network import Link
from p2pdiloco.simulation.order_runs import has_ended
from p2pdiloco.simulation.recovery import run_until
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.quorum import contributor, election, last_merge


def started(millions: int, mbit: list[float], **keys: int) -> World:
    swarm = Swarm(num_machines=len(mbit), state_bytes=1000, step_spread=0, **keys)
    world = World(1, swarm.with_defaults(millions * 10**6))
    for machine, up in zip(world.machines.values(), mbit, strict=False):
        world.network.attach(machine.name, Link(up_mbit_s=up, latency_s=0.02))
    world.start_all()
    return world


@pytest.mark.parametrize(("is_dense", "turnovers"), [(False, 10**6), (True, 0)])
def test_at_the_end_a_member_sends_what_the_round_asks_for(
    monkeypatch: pytest.MonkeyPatch, is_dense: bool, turnovers: int
) -> None:
    monkeypatch.setattr(last_merge, "TURNOVERS_MIN", turnovers)
    world = started(1, [5, 5])
    world.run(15)
    node, other = world.up[0].node.state, world.up[1].name
    register = next(r for r in node.registers if r.steps and r.installed == r.version)
    node.end.since, register.offer, version = node.now, None, register.version + 1
    round_id = RoundId(
        register.index, version, election.term_of(version, node.config.term_merges), 9
    )
    opened = RoundOpened(round_id, register.chain.digest, is_dense=is_dense)
    contributor.round_opened(node, other, opened)
    (prepare,) = (each for each in node.out if isinstance(each, actions.PrepareContribution))
    assert (
        (prepare.density == DENSE) == is_dense == bool(is_dense and last_merge.extra_time_s(node))
    )


def test_a_member_that_returns_to_a_finished_run_adds_no_dense_merge(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(last_merge, "TURNOVERS_MIN_DECAYED", 0)
    world = started(1, [5], has_observer=True, end_tokens=20_000)
    member, _ = world.machines.values()
    run_until(world, 600, partial(has_ended, world))
    final = list(member.replica)
    for machine in world.up:
        world.leave(machine)
    # A new process has yet to measure its link, and so estimates the density anew.
    monkeypatch.setattr(last_merge, "TURNOVERS_MIN_DECAYED", 10**6)
    world.start(member)
    world.run(world.now + 60)
    assert list(member.replica) == final


@pytest.mark.parametrize(
    ("mbit", "most"), [([5, 5, 2], 64), exhaustive([2] * 4, 3)], ids=["one stage", "two stages"]
)
def test_a_dense_merge_that_takes_many_periods_is_waited_for(mbit: list[float], most: int) -> None:
    world = started(30, mbit, contributors_max=most)
    world.run(40)
    world.owner.issue(Finish())
    run_until(world, 1500, partial(has_ended, world))
    finals = [record for record in world.records.values() if record.is_final]
    assert [record.density for record in finals] == [DENSE] * 3
    assert min(record.num_members for record in finals) >= 3
