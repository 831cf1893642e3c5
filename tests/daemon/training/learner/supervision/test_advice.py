"""What a node tells its script, in simulated swarms."""

from dataclasses import replace

import pytest

from p2pdiloco.protocol.events import BatchesSeen
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World
from p2pdiloco_daemon.training.learner.supervision.attached import WINDOW_S, ScriptAdvice


def started(num_machines: int, **settings: object) -> World:
    swarm = Swarm(num_machines=num_machines, state_bytes=1000).with_defaults(10**6)
    world = World(1, replace(swarm, **settings))
    world.start_all()
    world.run(10)
    return world


def said_in(seconds: float, world: World) -> list[list[str]]:
    advisers = [ScriptAdvice(machine.node) for machine in world.up]
    said: list[list[str]] = [[] for _ in advisers]
    for _ in range(int(seconds)):
        world.run(world.now + 1)
        for lines, adviser in zip(said, advisers, strict=True):
            lines += adviser.news()
    return said


@pytest.mark.exhaustive
def test_those_on_the_same_batches_are_told_once_and_the_others_nothing() -> None:
    world = started(3)
    for machine, tag in zip(world.up, (7, 7, 8), strict=True):
        world.handle(machine, BatchesSeen(tag))
    (first,), (second,), third = said_in(WINDOW_S + 5, world)
    assert "same batches" in first and "same batches" in second and third == []


def test_a_script_that_trains_below_the_quorum_is_told_and_an_idle_one_is_not() -> None:
    world = started(2, quorum=2)
    world.up[1].learner.stalled += 1
    (line,), idle = said_in(2 * WINDOW_S + 5, world)
    assert "a merge needs 2 members" in line and idle == []


@pytest.mark.exhaustive
def test_a_script_whose_steps_come_too_late_for_their_merges_is_told() -> None:
    world = started(3, adaptive=None, autoscales=False, keep_in_flight=0.0)
    world.up[0].learner.step_s = 15.0
    world.run(40)
    (line,), *others = said_in(9 * WINDOW_S, world)
    assert "were not merged" in line and others == [[], []]
