"""Draws a schedule of faults from a seed and injects it into a world."""

import random
from collections.abc import Callable, Sequence
from functools import partial

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.simulation import faults
from p2pdiloco.simulation.faults import Fault, InvalidRecordSender, InvalidSender
from p2pdiloco.simulation.network import Quality
from p2pdiloco.simulation.world import World

DURATION_MIN_S = 2.0
DURATION_MAX_S = 20.0

Draw = Callable[[random.Random, Sequence[PeerId], float], Sequence[Fault]]
"""Draws faults from (rng, all machine names in random order, duration in seconds)."""


def _partition(rng: random.Random, names: Sequence[PeerId], duration_s: float) -> Sequence[Fault]:
    return [faults.Partition(tuple(names[: rng.randint(1, max(1, len(names) - 1))]), duration_s)]


def _one_way(rng: random.Random, names: Sequence[PeerId], duration_s: float) -> Sequence[Fault]:
    one = (names[0],)
    everybody = tuple(names)
    halves = everybody[: len(names) // 2], everybody[len(names) // 2 :]
    senders, receivers = rng.choice(((everybody, one), (one, everybody), halves))
    return [faults.OneWay(senders, receivers, duration_s)]


def _blackout(rng: random.Random, names: Sequence[PeerId], duration_s: float) -> Sequence[Fault]:
    return [faults.Crash(name, duration_s * rng.uniform(0.3, 1.0)) for name in names]


def _bad_network(rng: random.Random, names: Sequence[PeerId], duration_s: float) -> Sequence[Fault]:
    quality = Quality(
        delay_s=rng.choice((0.02, 0.2, 1.0)),
        loss=rng.choice((0.05, 0.2, 0.5)),
        duplicate=rng.choice((0.0, 0.1, 0.3)),
    )
    return [faults.BadNetwork(quality, duration_s)]


KINDS: tuple[tuple[int, Draw], ...] = (
    (3, lambda rng, names, s: [faults.Crash(names[0], s)]),
    (1, lambda rng, names, s: [faults.Crash(names[0], s, wiped=True)]),
    (1, lambda rng, names, s: [faults.Leave(names[0], s)]),
    (2, lambda rng, names, s: [faults.LearnerDeath(names[0])]),
    (2, lambda rng, names, s: [faults.Stall(names[0], s, with_learner=rng.random() < 0.5)]),
    (1, lambda rng, names, s: [faults.SlowMachine(names[0], s, rng.choice((3.0, 8.0, 20.0)))]),
    (1, lambda rng, names, s: [faults.ClockJump(names[0], rng.choice((2.0, 30.0, 1000.0)))]),
    (1, lambda rng, names, s: [faults.ClockDrift(names[0], rng.choice((0.95, 1.05)), s)]),
    (1, lambda rng, names, s: [faults.FullDisk(names[0], s)]),
    (1, lambda rng, names, s: [faults.SlowDisk(names[0], rng.choice((0.3, 3.0)), s)]),
    (1, lambda rng, names, s: [faults.Rot(names[0], rng.randrange(2))]),
    (2, _partition),
    (2, _one_way),
    (1, lambda rng, names, s: faults.cut_link(names[0], names[1 % len(names)], s)),
    (1, lambda rng, names, s: [faults.RelayDeath(s)]),
    (2, _bad_network),
    (1, lambda rng, names, s: [InvalidSender(names[0], s)]),
    (1, lambda rng, names, s: [InvalidRecordSender(names[0], s)]),
    (1, _blackout),
)
"""The weight and generator of each kind of fault. The swarm must have at least two fragments."""
OUTAGES: tuple[tuple[int, Draw], ...] = (
    (3, lambda rng, names, s: [faults.Crash(names[0], s)]),
    (1, lambda rng, names, s: [faults.LearnerDeath(names[0])]),
    (1, lambda rng, names, s: [faults.Stall(names[0], s, with_learner=True)]),
    (2, _partition),
    (1, _one_way),
    (1, _bad_network),
    (1, _blackout),
)
"""The faults that leave disks and clocks alone."""


def draw_schedule(
    rng: random.Random,
    names: Sequence[PeerId],
    start: float,
    end: float,
    num_faults: int,
    kinds: Sequence[tuple[int, Draw]] = KINDS,
) -> list[tuple[float, Fault]]:
    """Draws faults that all end by `end`. Returns them with their start times, in that order."""
    schedule: list[tuple[float, Fault]] = []
    for _ in range(num_faults):
        at = rng.uniform(start, end - DURATION_MIN_S)
        duration_s = min(rng.uniform(DURATION_MIN_S, DURATION_MAX_S), end - at)
        draw = rng.choices([draw for _, draw in kinds], [weight for weight, _ in kinds])[0]
        shuffled = rng.sample(names, len(names))
        schedule.extend((at, fault) for fault in draw(rng, shuffled, duration_s))
    return sorted(schedule, key=lambda entry: entry[0])


def draw_pauses(world: World, start: float, end: float) -> list[tuple[float, Fault]]:
    """Draws up to two pauses of an owner who trains, one after the other, and some very short."""
    if not world.swarm.owner_trains:
        return []
    rng = random.Random(f"pauses {world.seed}")
    times = sorted(rng.uniform(start, end) for _ in range(2 * rng.randint(0, 2)))
    spans = zip(times[::2], times[1::2], strict=True)
    return [(at, faults.Pause((until - at) * rng.choice((0.02, 1, 1)))) for at, until in spans]


def inflict(world: World, schedule: Sequence[tuple[float, Fault]]) -> float:
    """Schedules the faults in the world, and returns the time at which the last one ends."""
    last = 0.0
    for at, fault in schedule:
        world.at(at, partial(_begin, world, fault))
        world.at(at + fault.duration_s, partial(_end, world, fault))
        last = max(last, at + fault.duration_s)
    return last


def _begin(world: World, fault: Fault) -> None:
    world.tell("fault", f"begins: {fault}")
    fault.begin(world)


def _end(world: World, fault: Fault) -> None:
    world.tell("fault", f"ends: {fault}")
    fault.end(world)
