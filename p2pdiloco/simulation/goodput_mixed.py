"""Measures the cost of stragglers in a swarm with two kinds of accelerator.

The paper's experiment has 4 learners of one kind and 4 whose steps take 18 % longer, with 10 % of
noise on every step. *K = M* is the synchronous baseline, in which every learner waits for the
slowest at every step. *K = 1* merges with whoever reports first. *K = 1 with grace* first waits for
the adaptive window of the paper's Eq. 3. Both K = 1 policies run the production protocol, in which
no learner ever waits.
"""

import random
from dataclasses import dataclass, replace
from statistics import fmean

from p2pdiloco.simulation.goodput_decoupled import LEAD_S, LOOK_EVERY_S, PAPER_SWARM
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.world import World

STEP_TIMES_S = (1.0,) * 4 + (1.18,) * 4
NOISE = 0.1
"""The relative standard deviation of a step's time."""
WORLD_NOISE = 0.1 / 3**0.5
"""Standard deviation of the World's own step jitter, which is uniform within 10 %."""
WINDOW_S = 60.0
BARRIERS = 10_000
GRACE_FACTOR = 0.8


@dataclass(frozen=True, slots=True)
class Mixed:
    """The result of one policy. `contributors` is the mean number of contributors per merge."""

    policy: str
    published: float
    goodput: float
    contributors: float


def run_mixed(seed: int) -> tuple[Mixed, ...]:
    """Runs each policy. Goodput is the share of the learners' time in which they compute."""
    num_learners = float(len(STEP_TIMES_S))
    return (
        Mixed("K = M, everybody waits", 0.84, synchronous_goodput(seed), num_learners),
        Mixed("K = 1", 1.0, *_merge(seed, grace_factor=0.0)),
        Mixed("K = 1 with grace", 1.0, *_merge(seed, GRACE_FACTOR)),
    )


def synchronous_goodput(seed: int) -> float:
    """Returns the goodput with a barrier after every step, and a network that costs nothing."""
    rng = random.Random(f"barriers {seed}")
    worked_s = passed_s = 0.0
    for _ in range(BARRIERS):
        steps_s = [step_s * _noise(rng, NOISE) for step_s in STEP_TIMES_S]
        worked_s += sum(steps_s)
        passed_s += max(steps_s) * len(steps_s)
    return worked_s / passed_s


def _noise(rng: random.Random, deviation: float) -> float:
    return max(0.5, rng.gauss(1.0, deviation))


def _merge(seed: int, grace_factor: float) -> tuple[float, float]:
    """Returns the goodput and the mean contributors per merge of the production protocol."""
    swarm = replace(PAPER_SWARM, num_machines=len(STEP_TIMES_S), grace_factor=grace_factor)
    world = World(seed, swarm)
    rng = random.Random(f"noise {seed}")
    for machine, step_s in zip(world.machines.values(), STEP_TIMES_S, strict=True):
        machine.learner.step_s = step_s
        _vary(world, machine, rng)
    world.start_all()
    world.run(until=LEAD_S)
    before = set(world.records)
    computing = []
    for sample in range(int(WINDOW_S / LOOK_EVERY_S)):
        world.run(until=LEAD_S + sample * LOOK_EVERY_S)
        computing += [machine.learner.stepping for machine in world.machines.values()]
    merges = [record for digest, record in world.records.items() if digest not in before]
    return fmean(computing), fmean(len(record.contributors) for record in merges)


def _vary(world: World, machine: Machine, rng: random.Random) -> None:
    """Redraws the speed about once a step, so that the total jitter is `NOISE`."""
    machine.learner.slowdown = _noise(rng, (NOISE**2 - WORLD_NOISE**2) ** 0.5)
    world.at(world.now + machine.learner.step_s, lambda: _vary(world, machine, rng))
