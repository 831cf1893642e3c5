"""Members wait for each other before their first step, under any strategy."""

from dataclasses import replace

import pytest
from cases import exhaustive_but
from simulated_swarms import SWARMS

from p2pdiloco.protocol import events
from p2pdiloco.protocol.signed.orders import Finish, Start
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.world import World


def waiting(kind: str = "scaled", **changes: object) -> tuple[World, list[Machine]]:
    """Two of the three that are awaited have been there beyond any timeout. A fourth may join."""
    swarm = replace(SWARMS[kind], num_machines=4, wait_for=3, has_observer=True, **changes)
    world = World(1, swarm)
    members = [machine for machine in world.machines.values() if not machine.is_observer]
    for machine in (observer(world), *members[:2]):
        world.start(machine)
    world.run(100)
    return world, members


def observer(world: World) -> Machine:
    return next(machine for machine in world.machines.values() if machine.is_observer)


def steps_after(seconds: float, world: World, members: list[Machine]) -> list[int]:
    world.run(world.now + seconds)
    return [machine.learner.steps_total for machine in members]


@pytest.mark.parametrize("kind", exhaustive_but(SWARMS, "scaled", "gossip"))
def test_nobody_steps_or_times_out_until_the_last_is_ready_and_then_all_begin(kind: str) -> None:
    world, members = waiting(kind)
    assert steps_after(0, world, members) == [0, 0, 0, 0]
    for state in (machine.node.state for machine in world.up):
        assert not (state.stall.is_stalled or state.faulty or state.rounds or state.refusals)
        assert not any(register.fence > (0, 0) for register in state.registers)
    world.start(members[2])
    while not members[2].learner.steps_total:
        world.run(world.now + 0.1)
    assert all(0 < steps <= 4 for steps in steps_after(1, world, members[:3]))
    world.run(world.now + 40)
    for machine in members[:3]:
        assert machine.node.tokens.merged > 0 and not machine.node.state.why_not_started


def test_nobody_waits_for_a_learner_that_is_evaluating() -> None:
    world, members = waiting()
    world.handle(members[0], events.EvaluatingChanged(True))
    world.start(members[2])
    assert all(steps_after(30, world, members[1:3]))


def test_everybody_is_told_who_is_awaited() -> None:
    world, (anna, bert, carl, _) = waiting()
    first, said = observer(world), "Waiting to start: 2 of 3 members are ready; "
    world.handle(first, events.InvitesListed({carl.name: "carl"}, ("carl", "dora")))
    world.run(world.now + 2)
    assert anna.node.state.why_not_started == f"{said}1 has not joined yet."
    assert first.node.state.why_not_started == (
        f"{said}1 has not joined yet; nobody has used the invites of carl and dora. "
        "`p2pdiloco start` starts without them."
    )
    world.start(carl)
    carl.learner.stalled += 1
    world.run(world.now + 20)
    assert first.node.state.why_not_started.startswith(f"{said}carl is still loading. ")
    assert not carl.node.state.why_not_started
    world.leave(bert)
    world.run(world.now + 2)
    assert anna.node.state.why_not_started == (
        f"Waiting to start: 1 of 3 members is ready; {carl.name} is still loading; "
        f"{bert.name} is offline."
    )


def test_members_start_without_the_bootstrap_peer() -> None:
    world, members = waiting()
    world.crash(observer(world))
    world.start(members[2])
    assert all(steps_after(20, world, members[:3]))


def test_the_owner_starts_without_the_missing_who_then_never_wait() -> None:
    world, members = waiting()
    world.owner.issue(Start())
    assert all(steps_after(3, world, members[:2]))
    world.start(members[2])
    assert all(steps_after(15, world, members[:3]))


def test_a_late_joiner_does_not_wait_although_nothing_is_merged_and_too_few_are_left() -> None:
    world, members = waiting(quorum=4)
    world.start(members[2])
    world.run(world.now + 20)
    for machine in (observer(world), *members[:2]):
        world.crash(machine)
    world.start(members[3])
    assert all(steps_after(20, world, members))


def test_a_restarted_node_waits_only_if_the_run_had_not_started() -> None:
    world, members = waiting(quorum=4)
    world.crash(members[0])
    world.start(members[0])
    world.kill_learner(members[1])
    assert not any(steps_after(20, world, members))
    world.start(members[2])
    [before] = steps_after(20, world, members[:1])
    for machine in list(world.up):
        world.crash(machine)
    world.start(members[0])
    assert steps_after(10, world, members[:1]) > [before]


def test_a_run_can_be_finished_before_it_starts() -> None:
    world, members = waiting()
    world.owner.issue(Finish())
    assert not any(steps_after(60, world, members))
    assert len(world.final_models) == 2


def test_the_owner_is_told_of_a_member_that_has_sent_no_heartbeat() -> None:
    world, (anna, _, carl, _) = waiting()
    first = observer(world)
    stages = {anna.name: "ready to start", carl.name: "preparing data"}
    stages[first.name] = "ready to start"  # The owner does not wait for herself.
    world.handle(first, events.InvitesListed({carl.name: "carl"}, (), stages))
    world.run(world.now + 2)
    assert "2 of 3 members are ready; carl is preparing data. " in first.node.state.why_not_started
