"""A robust run, in which one member of four has many keys or makes false claims."""

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest
from cases import exhaustive

from benchmarks.harness.misconduct import framing
from p2pdiloco.protocol.wire import Heartbeat, Message
from p2pdiloco.simulation.machine import Conduct
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.quorum.state import QuorumState


def new_world(num_machines: int, num_sharing: int = 0, **changes) -> World:
    """The first `num_sharing` machines have one invite."""
    swarm = Swarm(num_machines=num_machines, step_s=1.0, step_spread=0.0).with_defaults(10**6)
    return World(1, replace(swarm, invites=("one",) * num_sharing, **changes))


def run(world: World, seconds: float) -> list[QuorumState]:
    world.start_all()
    world.run(until=seconds)
    return [world.node(name).state for name in world.machines]


def boasting(message: Message) -> Message:
    if not isinstance(message, Heartbeat) or not message.step_s:
        return message
    steps = (10**6,) * len(message.local_steps)
    return replace(message, step_s=1e-4, tokens_per_s=1e9, uplink_mb_s=1e3, local_steps=steps)


def test_many_keys_cannot_frame_a_member() -> None:
    world = new_world(7, num_sharing=4)
    *keys, victim, _, _ = world.machines.values()
    for machine in keys:
        machine.conduct, machine.is_faulty = Conduct(rewrite=framing(victim.name)), True

    assert not any(state.faulty for state in run(world, 15)[4:])


@pytest.mark.parametrize(
    "conduct", [Conduct(is_harmful=True), exhaustive(Conduct(merges_falsely=True))]
)
def test_a_named_key_takes_its_invite_with_it_even_a_later_key(conduct: Conduct) -> None:
    world = new_world(6, num_sharing=3)
    bad, fellow, later, *honest = world.machines.values()
    bad.conduct, bad.is_faulty = conduct, True
    for machine in (bad, fellow, *honest):
        world.start(machine)
    while world.now < 300 and not all(world.node(m.name).state.faulty for m in honest):
        world.run(until=world.now + 2)
    world.start(later)
    world.run(until=world.now + 2)

    for machine in honest:
        assert world.node(machine.name).state.faulty.keys() == {bad.name, fellow.name, later.name}


@pytest.mark.parametrize("num_sharing", [2, 3])
@pytest.mark.parametrize("quorum", [4, 5])
def test_all_nodes_count_the_quorum_alike_whoever_shares_an_invite(
    num_sharing: int, quorum: int
) -> None:
    world = new_world(4, num_sharing, quorum=quorum)
    states = run(world, 12)

    assert {state.lacks_quorum for state in states} == {quorum > 4}


def test_a_synchronizer_of_any_invite_reaches_a_quorum_that_needs_shared_keys() -> None:
    world = new_world(3, num_sharing=2, quorum=3)
    states = run(world, 30)

    assert {record.synchronizer for record in world.records.values()} == set(world.machines)
    assert all(record.witnesses for record in world.records.values())
    assert not any(each.outcome == "given up" for state in states for each in state.rounds)


def test_the_keys_of_the_only_invite_make_a_quorum_and_all_merge() -> None:
    world = new_world(4, num_sharing=4, quorum=2)
    states = run(world, 20)

    later = [record for record in world.records.values() if record.version > 1]
    assert {len(record.contributors) for record in later} == {4}
    assert len({record.synchronizer for record in later}) > 1
    assert not world.model_checks.num_trials and not any(state.lacks_quorum for state in states)


def test_false_claims_of_many_keys_win_no_turns_and_leave_the_period() -> None:
    plain, lied_to = new_world(4), new_world(7, num_sharing=4)
    for machine in list(lied_to.machines.values())[:4]:
        machine.conduct, machine.is_faulty = Conduct(rewrite=boasting), True
    usual, state = run(plain, 6)[-1], run(lied_to, 6)[-1]
    for now in range(6, 16):
        for world in (plain, lied_to):
            world.run(until=now)
        assert state.plan.period_s == pytest.approx(usual.plan.period_s, rel=0.25)
        assert state.plan.rate_factor == pytest.approx(usual.plan.rate_factor, rel=0.25)

    turns = Counter(
        state.keyring.invite_of(state.elections.drawing(0, term, 0).first) for term in range(1000)
    )
    assert max(turns.values()) < 370


def test_a_head_start_does_not_pass_for_speed() -> None:
    world = new_world(4)
    early, *late = world.machines.values()
    early.conduct, early.is_faulty = Conduct(rewrite=boasting), True
    world.start(early)
    world.run(until=1)
    for machine in late:
        machine.learner.slowdown = 8.0  # for its first step
        world.at(6.0, partial(setattr, machine.learner, "slowdown", 1.0))
        world.start(machine)
    for now in range(14, 24):
        world.run(until=now)
        assert all(world.node(m.name).state.plan.pace_s > 0.7 for m in late)


def test_a_member_that_is_truly_fast_sets_the_pace() -> None:
    world = new_world(4, quiet_steps=8)
    for machine, speed in zip(world.machines.values(), (1, 1, 3, 50), strict=True):
        machine.learner.step_s = 2.0 / speed

    for state in run(world, 40):
        assert state.plan.pace_s == pytest.approx(2.0 / 50, rel=0.5)
