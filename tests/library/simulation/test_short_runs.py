"""A short run trains at most a fifth more than its tokens, and nobody can make it stall."""

import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import pytest
from simulated_swarms import SWARMS

from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.world import World

STEP_TOKENS = 256


def short_run(
    steps_s: Sequence[float], steps: int, kind: str = "scaled", seed: int = 1, **changes: object
) -> tuple[World, list[Machine]]:
    swarm = replace(SWARMS[kind], num_machines=len(steps_s), end_tokens=steps * STEP_TOKENS)
    world = World(seed, replace(swarm, **changes))
    machines = [machine for machine in world.machines.values() if not machine.is_observer]
    for machine, step_s in zip(machines, steps_s, strict=True):
        machine.learner.step_s, machine.learner.tokens_per_step = step_s, STEP_TOKENS
    return world, machines


def steps_of(machines: Sequence[Machine]) -> int:
    return sum(machine.learner.steps_total for machine in machines)


def finish(world: World, machines: Sequence[Machine], within_s: float = 60) -> int:
    """Returns the steps of all machines."""
    deadline = world.now + within_s
    while len(world.final_models) < len(machines):
        assert world.now < deadline, "the run has not ended"
        world.run(world.now + 1)
    return steps_of(world.machines.values())


@pytest.mark.parametrize(
    ("steps_s", "steps"),
    [
        ([0.01], 75),
        ([0.02] * 2, 75),
        ([1.0] * 2, 75),
        ([0.02, 0.5], 75),
        ([0.02, 0.05, 0.1, 1.0], 150),
        ([0.05] * 8, 300),
    ],
    ids=["alone", "fast", "slow", "unequal", "four", "eight"],
)
def test_members_that_start_together_train_little_more_than_the_run(
    steps_s: list[float], steps: int
) -> None:
    world, machines = short_run(steps_s, steps, wait_for=len(steps_s))
    world.start_all()
    assert steps <= finish(world, machines) <= 1.2 * steps


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(8))
def test_so_do_random_ones_of_which_each_has_35_steps_or_more(seed: int) -> None:
    rng = random.Random(seed)
    num, step_s = rng.randint(1, 8), rng.choice([0.02, 0.1, 1.0])
    steps_s = [step_s * rng.choice([1, 1, 3, 10]) for _ in range(num)]
    steps = num * rng.randint(35, 100)
    world, machines = short_run(steps_s, steps, seed=seed, wait_for=num)
    world.start_all()
    assert steps <= finish(world, machines, within_s=1200) <= 1.2 * steps


@pytest.mark.parametrize("kind", SWARMS)
def test_a_run_that_goes_on_from_an_earlier_one_trains_only_what_is_left(kind: str) -> None:
    world, machines = short_run([0.2] * 2, 1000, kind, initial_tokens=900 * STEP_TOKENS, wait_for=3)
    world.start_all()
    assert 100 <= finish(world, machines, within_s=120) <= 150


@pytest.mark.parametrize("kind", SWARMS)
def test_a_run_that_goes_on_from_a_finished_one_ends_without_a_step(kind: str) -> None:
    world, machines = short_run([0.2] * 2, 1000, kind, initial_tokens=1000 * STEP_TOKENS)
    world.start_all()
    assert finish(world, machines) == 0


def test_a_lone_member_takes_one_step_past_the_end() -> None:
    world, machines = short_run([0.01], 128)
    world.start_all()
    assert finish(world, machines, within_s=120) == 129


@pytest.mark.parametrize("num_members", [1, 2, 4])
def test_the_last_merges_follow_the_last_step_at_once(num_members: int) -> None:
    step_s = 8.0
    world, machines = short_run(
        [step_s] * num_members, 10 * num_members, wait_for=num_members, inner_steps=16
    )
    world.start_all()
    idle_s = 0
    while not all(
        each.name in world.final_models or (each.node and each.node.state.is_ending)
        for each in machines
    ):
        assert world.now < 200, "the run has not ended"
        world.run(world.now + 1)
        idle_s += all(machine.learner.rests for machine in machines)
    assert idle_s < step_s


@pytest.mark.parametrize("kind", ["scaled", "gossip"])
def test_a_late_joiner_adds_little(kind: str) -> None:
    world, machines = short_run([0.05] * 2, 300, kind, has_observer=True)
    for machine in world.machines.values():
        if machine is not machines[1]:
            world.start(machine)
    world.at(10, partial(world.start, machines[1]))
    assert finish(world, machines) <= 1.2 * 300 and machines[1].learner.steps_total


@pytest.mark.parametrize(
    "kind",
    [
        "scaled",
        "gossip",
        *(
            pytest.param(kind, marks=pytest.mark.exhaustive)
            for kind in ("adaptive", "fixed", "diloco", "hybrid", "factored")
        ),
    ],
)
@pytest.mark.parametrize("fault", ["crashes", "stands still"])
def test_the_share_of_a_member_that_fails_is_trained_by_the_other(kind: str, fault: str) -> None:
    world, (left, gone) = short_run([0.05] * 2, 100, kind, quorum=1)
    world.start_all()
    while gone.learner.steps_total < 30:
        world.run(world.now + 0.05)
    gone.learner.stalled += 1
    if fault == "crashes":
        world.crash(gone)
    while not (left.node and left.node.state.is_ending):
        assert world.now < 200, "the run has stalled"
        world.run(world.now + 1)


@pytest.mark.parametrize("seed", range(3))
def test_the_last_round_does_not_wait_for_a_learner_that_has_never_stepped(seed: int) -> None:
    dense = replace(SWARMS["scaled"].adaptive, density=None)
    world, (busy, late) = short_run(
        [0.1, 1000.0], 40, seed=seed, adaptive=dense, invites=("a",) * 2
    )
    world.start_all()
    while not (busy.node and busy.node.state.is_ending):
        world.run(world.now + 0.5)
    finish(world, [busy, late], within_s=18)


@pytest.mark.parametrize("num_old", [1, 2])
def test_nodes_that_know_no_allowance_end_the_run_with_those_that_do(num_old: int) -> None:
    world, machines = short_run([0.5, 0.5, 0.05], 100)
    for machine in machines:
        world.start(machine)
    for machine in machines[:num_old]:
        machine.node.allowance.update = lambda: False
    assert finish(world, machines) >= 100


def test_a_learner_rests_below_the_quorum_and_goes_on_when_the_end_is_moved() -> None:
    world, (anna, bert) = short_run([0.05] * 2, 64, quorum=2)
    world.start(anna)
    world.run(150)
    assert anna.learner.steps_total == 65 and not anna.node.state.stall.is_stalled
    world.owner.issue(Amendment(end_tokens=128 * STEP_TOKENS))
    world.run(170)
    assert anna.learner.steps_total == 129
    world.start(bert)
    finish(world, [anna, bert])
