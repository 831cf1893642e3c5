"""An evaluation leads to no further ones, and the bootstrap peer keeps to its budget."""

import pytest
from cases import exhaustive

from p2pdiloco.protocol.events import EvaluatingChanged
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.night import new_night
from p2pdiloco.simulation.world import World


def evening(seed: int) -> tuple[World, Machine, Machine]:
    """The owner's node and a friend have made their first merges."""
    world = new_night(seed, steps_s=(1.0, 1.0), run_s=2000.0)
    own, friend = world.machines.values()
    world.start_all()
    world.run(until=40.0)
    return world, own, friend


def stop_for(seconds: float, world: World, machine: Machine, scores: bool) -> None:
    world.handle(machine, EvaluatingChanged(scores))
    machine.learner.stalled += 1
    world.run(world.now + seconds)
    world.handle(machine, EvaluatingChanged(False))
    machine.learner.stalled -= 1
    world.training.go_on(machine)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "seconds"), [(1, 24), exhaustive(3, 90)])
@pytest.mark.parametrize("scores", [True, False], ids=["a score", "a hang"])
def test_nobody_merges_alone_during_a_score(seed: int, seconds: float, scores: bool) -> None:
    world, own, _ = evening(seed)
    before = set(world.records.values())
    stop_for(seconds, world, own, scores)
    world.run(world.now + 30)
    made = set(world.records.values()) - before
    assert any(record.witnesses for record in made)
    if scores:
        assert all(record.witnesses for record in made)
    elif seconds > 30:
        assert not all(record.witnesses for record in made)


def test_a_learner_that_dies_in_a_score_is_not_waited_for() -> None:
    world, own, _ = evening(1)
    world.handle(own, EvaluatingChanged(True))
    assert own.node.state.learner.excused_until > world.now
    world.training.kill(own)
    assert own.node.state.learner.excused_until < world.now
