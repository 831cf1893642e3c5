"""A member whose learner is not there at the end hears of that end, and trains no further."""

from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from cases import exhaustive

from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.simulation.learner import Training
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.night import new_night
from p2pdiloco.simulation.runtime import GENESIS_DONOR, Swarm
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.gossip.topology import hypercube

RUN_S = 20.0
JOINS_S = 15.0


def loading_friends(patch: pytest.MonkeyPatch, num: int = 1, **swarm: Any) -> World:
    """Starts a run whose owner trains alone, because no friend's learner ever starts."""
    world = new_night(1, [1.0] * (1 + num), RUN_S)
    world.swarm = replace(world.swarm, wait_for=0, **swarm)
    start = Training.start
    patch.setattr(Training, "start", lambda self, m: start(self, m) if m.is_owner else None)
    for machine in world.machines.values():
        joins_at = JOINS_S if machine in friends_of(world) else 0.0
        world.at(joins_at, partial(world.start, machine))
    world.run(JOINS_S + 1)
    return world


def friends_of(world: World) -> list[Machine]:
    return [m for m in world.machines.values() if not m.is_owner]


def until_sealed(world: World) -> None:
    world.run(world.now + 2)
    while not world.node(GENESIS_DONOR).state.end.sealed_by:
        assert world.now < 150, "the owner waits for a member that loads"
        world.run(world.now + 0.5)


def all_leave_with_the_sealed_model(world: World) -> None:
    until_sealed(world)
    world.run(world.now + 20)
    sealed = world.machines[GENESIS_DONOR].replica
    assert list(world.final_models.values()) == [sealed] * (len(world.machines) - 1)
    world.endings.check_claims()


@pytest.mark.parametrize("shares_data", [True, exhaustive(False)])
def test_a_friend_who_loads_leaves_with_the_final_model(
    shares_data: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_leave_with_the_sealed_model(loading_friends(monkeypatch, shares_data=shares_data))


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["restarts", "is stopped"])
def test_so_does_one_whose_learner_was_lost_on_the_way(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = new_night(1, [1.0, 1.0], 2 * RUN_S)
    world.start_all()
    world.run(15.0)
    [friend] = friends_of(world)
    monkeypatch.setattr(Training, "start", lambda self, machine: None)
    if fault == "restarts":
        world.kill_learner(friend)
    else:
        world.leave(friend)
        until_sealed(world)
        world.start(friend)
    all_leave_with_the_sealed_model(world)


def strand(world: World, patch: pytest.MonkeyPatch) -> None:
    """Lets the friends hear the seal, but fetch nothing before the owner's machine has gone."""
    world.run(world.now + 12)
    for friend in friends_of(world):
        patch.setattr(world.node(friend.name).strategy.fetcher, "ask", lambda *_: None)
    while not all(world.node(m.name).state.end.seal for m in friends_of(world)):
        assert world.now < 400
        world.run(world.now + 0.5)
    world.leave(world.machines[GENESIS_DONOR])


@pytest.mark.slow
def test_friends_who_miss_the_final_model_neither_train_nor_confirm_their_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = loading_friends(monkeypatch, num=2)
    strand(world, monkeypatch)
    monkeypatch.undo()
    friends = friends_of(world)
    for friend in friends:
        world.leave(friend)
        world.start(friend)
    nodes = [world.node(friend.name) for friend in friends]
    world.run(world.now + 120)
    for node in nodes:
        assert node.is_finished and not (node.ending.is_final or node.tokens.processed)
        assert node.ending.explanation == "this node could not fetch the final model"


@pytest.mark.exhaustive
def test_in_gossip_too_a_friend_who_loads_leaves_with_the_final_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gossip = GossipPlan(mix1=hypercube, mix2=None, seed="")
    swarm = Swarm(num_machines=2, gossip=gossip, has_observer=True, end_tokens=4000)
    world = World(1, swarm)
    first, *_ = world.machines.values()
    start = Training.start
    monkeypatch.setattr(Training, "start", lambda self, m: start(self, m) if m is first else None)
    world.start_all()
    all_leave_with_the_sealed_model(world)
