"""A learner that stops stepping, while its node runs, holds up nobody under any strategy."""

import pytest
from cases import exhaustive_but
from simulated_swarms import SWARMS

from p2pdiloco.protocol.ending import is_confirmed
from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.world import World


def with_idle_learner(kind: str) -> tuple[World, Machine, Machine]:
    """The learner that stops is the faster one, so it has most of the throughput."""
    world = World(1, SWARMS[kind])
    idle, busy = world.machines.values()
    idle.learner.step_s, busy.learner.step_s = 0.3, 0.6
    world.start_all()
    world.run(30)
    idle.learner.stalled += 1
    return world, idle, busy


def progress_in(seconds: float, world: World, machine: Machine) -> tuple[int, int]:
    """The machine's steps, and the rounds of its slowest fragment."""
    steps, registers = machine.learner.steps_total, machine.node.state.registers
    before = [register.version for register in registers]
    world.run(world.now + seconds)
    rounds = min(r.version - version for r, version in zip(registers, before, strict=True))
    return machine.learner.steps_total - steps, rounds


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(SWARMS, "scaled", "gossip"))
def test_the_other_goes_on_as_if_alone_until_the_next_step(kind: str) -> None:
    world, idle, busy = with_idle_learner(kind)
    world.run(70)
    alone, gone, left = with_idle_learner(kind)
    alone.crash(gone)
    alone.run(70)
    steps, rounds = progress_in(60, world, busy)
    steps_alone, rounds_alone = progress_in(60, alone, left)
    assert steps >= 0.9 * steps_alone and rounds >= 0.8 * rounds_alone > 0
    assert idle.node.state.stall.is_stalled and not idle.node.state.tokens_per_s
    idle.learner.stalled -= 1
    world.training.go_on(idle)
    world.run(145)
    merged = world.checkers.totals(idle).merged
    world.run(165)
    assert idle.node.state.step_s and world.checkers.totals(idle).merged > merged


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(SWARMS, "scaled", "gossip"))
def test_the_run_ends_without_it(kind: str) -> None:
    world, _, busy = with_idle_learner(kind)
    world.run(120)
    world.owner.issue(Finish())
    node = busy.node
    world.run(140)
    assert node.ending.is_finished and is_confirmed(node.state)


@pytest.mark.parametrize("kind", ["scaled", "fixed"])
def test_a_learner_that_evaluates_at_the_end_is_waited_for(kind: str) -> None:
    world, idle, _ = with_idle_learner(kind)
    world.run(55)
    assert idle.node.state.stall.is_stalled
    world.owner.issue(Finish())
    world.run(62)
    assert idle.node.state.step_s and not idle.node.state.stall.is_stalled
