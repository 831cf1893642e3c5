"""Adaptive gossip ends with the mean of all members, however uneven their ends are."""

import random
from dataclasses import replace

import pytest
from seeds import seeds
from simulated_swarms import SWARMS

from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.world import World

HELD_UP_S = 15.0
"""The longest outage, and the longest step. Both are far beyond a member's usual timeout."""
END_S = 120.0


def training_swarm(seed: int, rng: random.Random, least: int = 2) -> tuple[World, list[Machine]]:
    world = World(seed, replace(SWARMS["adaptive gossip"], num_machines=rng.randint(least, 5)))
    machines = [machine for machine in world.machines.values() if not machine.is_observer]
    for machine in machines:
        machine.learner.step_s = rng.uniform(0.2, 1.0)
    world.start_all()
    world.run(rng.uniform(15, 20))
    return world, machines


def assert_ends_with_the_mean(world: World, machines: list[Machine]) -> None:
    names = frozenset(machine.name for machine in machines)
    deadline = world.now + END_S
    while not names <= world.final_models.keys():
        assert world.now < deadline, "the run has not ended"
        world.run(world.now + 1)
    for name in names:
        assert world.final_models[name] == world.final_models[min(names)]
        for fragment in range(world.swarm.num_fragments):
            assert world.mixings.averaged[name, fragment] == names


@pytest.mark.parametrize("seed", seeds(20, quick=4))
def test_no_outage_or_slow_step_keeps_a_member_out_of_the_mean(seed: int) -> None:
    rng = random.Random(seed)
    world, machines = training_swarm(seed, rng)
    rng.choice(machines).learner.step_s = rng.uniform(1, HELD_UP_S)
    silent = rng.choice(machines).name
    links = [(silent, other) for other in world.machines] + [(o, silent) for o in world.machines]
    for link in links:
        world.network.block(*link)
    world.run(world.now + rng.uniform(0, HELD_UP_S / 2))
    world.owner.issue(Finish())
    world.run(world.now + rng.uniform(0, HELD_UP_S / 2))
    for link in links:
        world.network.unblock(*link)
    assert_ends_with_the_mean(world, machines)


@pytest.mark.parametrize("seed", seeds(10, quick=1))
def test_a_member_that_has_just_died_leaves_the_mean_to_the_others(seed: int) -> None:
    rng = random.Random(seed)
    world, machines = training_swarm(seed, rng, least=3)
    world.crash(machines.pop())
    world.run(world.now + rng.uniform(0, HELD_UP_S))
    world.owner.issue(Finish())
    assert_ends_with_the_mean(world, machines)
