"""Simulation runs in which a partition outlasts the end of a run, and later replays are slow.

The swarm is built by `night.py`. Each side ends with a model of its own. When the sides meet again,
a second partition or a crash may interrupt the side that has to change its lineage.
"""

import random

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.simulation import faults
from p2pdiloco.simulation.night import END_S, STEP_S, await_end, new_night
from p2pdiloco.simulation.runtime import Trace
from p2pdiloco.simulation.schedule import inflict
from p2pdiloco.simulation.world import World

RUN_S = (15.0, 25.0)
APART_S = (20.0, 150.0)
"""The sides may meet again while one still trains, or long after both have finished."""
SLOW_S = 90.0
DOWNLINKS_MBIT_S = (0.3, 1.0, 5.0)
INTERRUPTED_AFTER_S = (2.0, 30.0)


def simulate_split_end(seed: int, trace: Trace | None = None) -> World:
    """Runs one seed and returns the world at its end, or raises PromiseBroken."""
    rng = random.Random(seed)
    num_members = rng.choices((2, 3, 4), (4, 4, 1))[0]
    steps_s = [rng.uniform(*STEP_S) for _ in range(num_members)]
    run_s = rng.uniform(*RUN_S)
    world = new_night(seed, steps_s, run_s, trace, has_slow_links=True)
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {seed} split-end"
    _, *friends = world.machines
    side = tuple(rng.sample(friends, rng.randint(1, len(friends))))
    parted_at = rng.uniform(0.8, 1.6) * run_s
    apart_s = rng.uniform(*APART_S)
    met_at = parted_at + apart_s

    schedule: list[tuple[float, faults.Fault]] = [(parted_at, faults.Partition(side, apart_s))]
    for name in world.machines:
        mbit_s = rng.choice(DOWNLINKS_MBIT_S)
        schedule.append((met_at, faults.SlowDownlink(name, SLOW_S, mbit_s)))
    for fault in _interruptions(rng, side, list(world.machines)):
        after_s = rng.uniform(*INTERRUPTED_AFTER_S)
        schedule.append((met_at + after_s, fault))
    world.start_all()
    calm_from = inflict(world, schedule)
    await_end(world, calm_from + END_S, friends_serve=rng.random() < 0.85)
    return world


def _interruptions(
    rng: random.Random, side: tuple[PeerId, ...], names: list[PeerId]
) -> list[faults.Fault]:
    possible: list[faults.Fault] = [
        faults.Partition(side, rng.uniform(*APART_S)),
        faults.Crash(rng.choice(names), rng.uniform(*INTERRUPTED_AFTER_S)),
    ]
    return rng.sample(possible, rng.randint(0, len(possible)))
