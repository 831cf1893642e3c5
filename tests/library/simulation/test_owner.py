"""The owner's node trains like any member, and keeps following and sealing without a learner."""

from collections import defaultdict

import pytest
from cases import exhaustive
from seeds import seeds

from p2pdiloco.protocol import events, membership
from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco.protocol.state import Condition
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.network import Quality
from p2pdiloco.simulation.order_runs import (
    STRATEGIES,
    has_ended,
    simulate_train,
)
from p2pdiloco.simulation.recovery import run_until
from p2pdiloco.simulation.runtime import GENESIS_DONOR, STEP_TOKENS, Swarm
from p2pdiloco.simulation.world import World

RARE_S = 10.0
PROMPT_S = 1.5
"""Enough for the arithmetic and the messages of each fragment's last merge, one after another."""
KINDS = [
    "defaults",
    "gossip",
    *map(exhaustive, ("fixed", "two-stage", "diloco", "hybrid", "rl", "factored")),
]


def started(kind: str, num_machines: int = 3) -> tuple[World, Machine, list[Machine]]:
    swarm = Swarm(num_machines=num_machines, owner_trains=True, state_bytes=100_000)
    world = World(1, STRATEGIES[kind](swarm))
    world.start_all()
    world.run(15.0)
    owner, *friends = world.machines.values()
    return world, owner, friends


def versions(machine: Machine) -> list[int]:
    return [state.version for state in machine.replica if state]


@pytest.mark.parametrize("seed", seeds(8, quick=1))
def test_a_run_of_train_survives_drawn_faults_and_pauses(seed: int) -> None:
    simulate_train(seed)


@pytest.mark.parametrize("kind", KINDS)
def test_an_owner_who_pauses_and_resumes_rejoins_at_the_newest_model(kind: str) -> None:
    world, owner, friends = started(kind)
    before = versions(friends[0])
    world.set_paused(owner, True)
    world.run(world.now + 0.5)
    assert owner.node.condition is Condition.FOLLOWING and not owner.learner.alive
    assert all(owner.name not in each.node.state.ready_peers for each in friends)
    world.run(world.now + 20)
    during = versions(friends[0])
    assert all(old < new for old, new in zip(before, during, strict=True))
    merged = owner.node.tokens.merged
    world.set_paused(owner, False)
    world.run(world.now + 25)
    assert owner.node.tokens.merged > merged
    assert all(held.version > v for held, v in zip(owner.learner.held, during, strict=True))


@pytest.mark.parametrize("kind", KINDS)
def test_a_paused_owner_seals_the_model_of_the_others(kind: str) -> None:
    world, owner, _ = started(kind)
    world.set_paused(owner, True)
    world.run(world.now + 10)
    world.owner.issue(Finish())
    run_until(world, world.now + 30, lambda: has_ended(world))
    assert owner.node.state.end.sealed_by == owner.name


def test_a_synchronizer_that_pauses_in_its_round_holds_nobody_up() -> None:
    world, owner, _ = started("fixed")
    registers = owner.node.state.registers
    while not (leading := [register for register in registers if register.round]):
        world.run(world.now + 0.01)
    round_id = leading[0].round.id
    world.set_paused(owner, True)
    world.run(world.now + 3)
    made = {(record.fragment, record.version) for record in world.records.values()}
    assert (round_id.fragment, round_id.version) in made


@pytest.mark.parametrize("is_paused", [False, True])
def test_an_owner_alone_seals_without_a_check_or_a_confirmation(is_paused: bool) -> None:
    world, owner, _ = started("defaults", num_machines=1)
    world.set_paused(owner, is_paused)
    world.owner.issue(Finish())
    world.run(world.now + 2)
    assert owner.node.ending.is_final and owner.node.state.end.sealed_by == owner.name
    assert min(versions(owner)) > 0 and not world.model_checks.num_trials


def test_a_newcomer_takes_the_work_that_the_owner_has_trained_alone_at_once() -> None:
    world = World(1, STRATEGIES["defaults"](Swarm(num_machines=2, owner_trains=True)))
    owner, friend = world.machines.values()
    world.start(owner)
    world.run(20.0)
    world.start(friend)
    world.run(25.0)
    assert friend.node.state.is_ready and min(versions(friend)) > 0
    assert all(each.node.state.keyring.has_several_invites for each in (owner, friend))


@pytest.mark.parametrize("step_s", [0.3, 20.0])
@pytest.mark.parametrize("num_machines", [1, 2, exhaustive(3)])
def test_neither_the_start_nor_the_end_waits_for_a_timer(
    num_machines: int, step_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Heartbeats are made rare, so that only events can explain a prompt start and end."""
    monkeypatch.setattr(membership, "HEARTBEAT_S", RARE_S)
    monkeypatch.setattr(membership, "SUSPECT_MIN_S", 3 * RARE_S)
    monkeypatch.setattr(membership, "SUSPECT_MAX_S", 15 * RARE_S)
    swarm = Swarm(
        num_machines=num_machines,
        owner_trains=True,
        wait_for=num_machines,
        step_s=step_s,
        network=Quality(delay_s=0.005, loss=0.0, duplicate=0.0),
        state_bytes=10_000,
        end_tokens=20 * num_machines * STEP_TOKENS,
    )
    world = World(1, swarm.with_defaults(100_000))
    times: defaultdict[type, list[float]] = defaultdict(list)
    handle = world.handle

    def timed(machine: Machine, event: events.Event) -> None:
        times[type(event)].append(world.now)
        handle(machine, event)

    monkeypatch.setattr(world, "handle", timed)
    world.start_all()
    learners = [machine.learner for machine in world.machines.values()]
    while not all(learner.stepping for learner in learners):
        world.run(world.now + 0.05)
    assert world.now - max(times[events.LearnerStarted]) < PROMPT_S
    while not world.node(GENESIS_DONOR).state.end.sealed_by:
        assert world.now < 100 * step_s + 100
        world.run(world.now + 0.05)
    assert world.now - max(times[events.StepsDone]) < PROMPT_S
