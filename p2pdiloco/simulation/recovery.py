"""Simulation runs that inject faults drawn from a seed, and check that the swarm recovers."""

import random
from collections.abc import Callable, Sequence
from contextlib import suppress

from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.planning.gossip import MixSizes
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.mixing_plan import GossipPlan, Topology
from p2pdiloco.simulation.checkers import PromiseBroken
from p2pdiloco.simulation.faults import Fault, LostVectors
from p2pdiloco.simulation.mixing import VectorLoss
from p2pdiloco.simulation.network import HALL_LINKS, HOME_LINKS
from p2pdiloco.simulation.runtime import Swarm, Trace
from p2pdiloco.simulation.schedule import KINDS, draw_pauses, draw_schedule, inflict
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.gossip.pair_exchange import IMBALANCE_MAX
from p2pdiloco.strategies.gossip.topology import PAIRS, everybody, hypercube

FAULTS_BEGIN_S = 8.0
FAULTS_END_S = 45.0
RESUME_S = 30.0
"""The time allowed after the last fault until all nodes train on one lineage and each fragment has
merged again. It covers one synchronizer timeout plus a round.

Missing states must fit through the donors' uplinks in that time, so simulated states are at most
1.6 MB. At 8 MB, four members that fetch four fragments from one DSL line would take longer.
"""
ADAPTIVE_RESUME_S = 120.0
"""Faults make merges slow, and slow merges lengthen an adaptive run's period and timeout."""
WATCHED_S = 10.0
"""Period after recovery in which no learner may block."""
SETTLE_S = 15.0
TERMS_MIN = 8
SHARE_MAX = 0.8
"""The largest share of the merges that one machine may make. Each term is drawn anew, so a fair
election exceeds it in a rare seed. The check needs `TERMS_MIN` terms, because in fewer one machine
may win them all by chance."""
STEP_S = 1.0
"""The interval between recovery checks, which let a simulation run end before its time limit."""

LARGE = Swarm(
    num_machines=16,
    num_fragments=2,
    inner_steps=10,
    links=HOME_LINKS,
    payload_bytes=200_000,
    state_bytes=1_600_000,
)
"""A swarm large enough to relay merges. In a smaller one, all members ask the synchronizer."""
COPIES_MAX = 10
"""Limit on the median copies that a synchronizer serves: normally 4-8, or 14-15 if all ask it."""

MIXES: tuple[tuple[Topology, Topology | None, bool], ...] = (
    (PAIRS, None, False),
    (hypercube, None, False),
    (everybody, None, False),
    (everybody, PAIRS, False),
    (hypercube, everybody, True),
)
"""The gossip variants: the topologies of Mix1 and Mix2, and whether Mix2 ends by a quorum."""
MIXED_S = 60.0
"""Time allowed after the last fault until every node has mixed again. It spans several rounds,
since a partner may be in cooldown or missing (one of five in a hypercube mixes only every third
round)."""
ONE_SIDED_MAX = 0.25
"""The largest share of exchanges that only one partner counts, in a run with faults."""
SPREAD_MAX = 60.0
"""Limit on disagreement after the last fault, in units of one round's drift. Pairs settle at 3 (a
tenth of seeds exceed 6), and a node back from a long absence is further off for some rounds."""

LOSSY_S = 60.0
"""The time in which only vectors are lost. It is long enough to reach `IMBALANCE_MAX`."""
ROUND_MAX_S = 8.0
"""The limit on the mean duration of a round in that time. It is below the transport's timeout."""
LOSSY_FAULTS_S = 30.0
LOSS_WEIGHT = 12
"""The weight of lost vectors among `KINDS`, which makes them about a third of the faults."""
LOSSY_SIZES = MixSizes(
    mix="hypercube",
    group_max=16,
    num_values=30_000,
    whole_bytes=30_000,
    difference_bytes=None,
    last_bytes=30_000,
    outer_wait_share=0.3,
)


def simulate_fixed_rounds(seed: int, trace: Trace | None = None) -> World:
    """Runs one seed with fixed rounds, and returns the world at its end or raises PromiseBroken."""
    rng = random.Random(seed)
    payload_bytes = rng.choice((30_000, 200_000))
    swarm = Swarm(
        num_machines=rng.randint(3, 6),
        num_fragments=rng.randint(2, 4),
        inner_steps=rng.choice((6, 10)),
        overlap_steps=rng.choice((1, 2, 3)),
        quorum=rng.choice((1, 1, 2)),
        term_merges=rng.choice((1, 4)),
        links=rng.choice((HALL_LINKS, HOME_LINKS)),
        payload_bytes=payload_bytes,
        state_bytes=8 * payload_bytes,
    )
    world = World(seed, swarm, trace)
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {seed}"
    world.start_all(spread_s=rng.choice((0.5, 6.0)))
    suffer(world, rng)
    finish(world)
    world.checkers.took_some_turns(TERMS_MIN, SHARE_MAX)
    return world


def simulate_adaptive_rounds(seed: int, trace: Trace | None = None) -> World:
    """Runs one seed with adaptive rounds, kept steps, a slow member, and often two-stage merges."""
    rng = random.Random(seed)
    swarm = Swarm(
        num_machines=rng.randint(3, 7),
        num_fragments=rng.randint(2, 4),
        quorum=rng.choice((1, 1, 2)),
        term_merges=rng.choice((1, 4)),
        links=rng.choice((HALL_LINKS, HOME_LINKS)),
        adaptive=Payloads(num_values=rng.choice((1_000_000, 30_000_000)), density=1 / 32),
        keep_in_flight=0.75,
        contributors_max=rng.choice((3, 64)),
    )
    world = World(seed, swarm, trace)
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {seed} adaptive"
    next(iter(world.machines.values())).learner.step_s *= rng.choice((1, 3, 10))
    world.start_all(spread_s=rng.choice((0.5, 6.0)))
    suffer(world, rng)
    finish(world, ADAPTIVE_RESUME_S)
    return world


def simulate_large_swarm(seed: int) -> World:
    """Runs one seed on a large swarm, and also checks the load on the synchronizers' uplinks."""
    rng = random.Random(seed)
    world = World(seed, LARGE)
    world.start_all()
    suffer(world, rng)
    world.checkers.mostly_spared_uplinks(COPIES_MAX)
    finish(world)
    return world


def suffer(world: World, rng: random.Random) -> None:
    """Runs until the last of the drawn faults is over."""
    num_faults = rng.randint(3, 8)
    names = list(world.machines)
    schedule = draw_schedule(rng, names, FAULTS_BEGIN_S, FAULTS_END_S, num_faults)
    schedule += draw_pauses(world, FAULTS_BEGIN_S, FAULTS_END_S)
    world.run(until=inflict(world, schedule))


def finish(world: World, resume_s: float = RESUME_S) -> None:
    """Runs on without faults and checks that the swarm recovers and settles.

    It is right to stay stopped if so many members are proven faulty that the rest are no quorum.
    """
    convicted = {peer for machine in world.up for peer in world.node(machine.name).state.proofs}
    num_left = sum(machine.name not in convicted for machine in world.learners)
    if convicted and num_left < world.swarm.quorum:
        return
    checkers = world.checkers
    calm_from = world.now
    resumed_by = calm_from + resume_s
    run_until(world, resumed_by, lambda: checkers.resumed_since(calm_from))
    if world.swarm.adaptive:  # the slow member may be in a step that a fault has lengthened
        world.run(until=max(machine.learner.next_boundary for machine in world.learners))
    before = checkers.sights()
    world.run(until=world.now + WATCHED_S)
    checkers.kept_pace(before)
    world.settle()
    run_until(world, max(world.now, resumed_by) + SETTLE_S, checkers.one_head)
    checkers.ledgers_meet_lineages()


def simulate_gossip(seed: int, trace: Trace | None = None) -> World:
    rng = random.Random(seed)
    mix1, mix2, by_quorum = rng.choice(MIXES)
    swarm = Swarm(
        num_machines=rng.randint(3, 6),
        num_fragments=rng.randint(2, 3),
        inner_steps=rng.choice((6, 10)),
        quorum=2,
        links=rng.choice((HALL_LINKS, HOME_LINKS)),
        payload_bytes=rng.choice((30_000, 200_000)),
        state_bytes=400_000,
        gossip=GossipPlan(mix1=mix1, mix2=mix2, seed=str(seed), by_quorum=by_quorum),
        owner_trains=seed % 2 == 0,
    )
    world = World(seed, swarm, trace)
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {seed} gossip"
    world.start_all(spread_s=rng.choice((0.5, 6.0)))
    suffer(world, rng)
    finish_gossip(world)
    return world


def finish_gossip(world: World) -> None:
    """Runs on without faults and checks that the swarm recovers and settles."""
    checkers = world.checkers
    calm_from = world.now
    plan = world.swarm.gossip
    assert plan
    run_until(world, calm_from + MIXED_S, lambda: checkers.mixed_since(calm_from))
    before = checkers.sights()
    resumed = world.now
    world.run(until=world.now + WATCHED_S)
    if plan.mix2 is None:
        checkers.kept_pace(before)
    world.settle()
    run_until(world, world.now + SETTLE_S, checkers.all_settled)
    checkers.mixed_alike(resumed, resumed + WATCHED_S / 2, ONE_SIDED_MAX, SPREAD_MAX)
    checkers.merged_only_what_arrived()


def run_until(world: World, limit: float, holds: Callable[[], None]) -> None:
    """Runs until the check passes. Raises its violation if it still fails at `limit`."""
    while world.now + STEP_S < limit:
        world.run(until=world.now + STEP_S)
        with suppress(PromiseBroken):
            return holds()
    world.run(until=limit)
    holds()


def simulate_lossy_gossip(seed: int, trace: Trace | None = None) -> World:
    """Runs one seed of gossip over links that lose vectors, without and then with other faults."""
    rng = random.Random(seed)
    world = World(seed, _draw_lossy_swarm(rng), trace)
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {seed} lossy-gossip"
    names = list(world.machines)
    world.start_all()

    losses = [(FAULTS_BEGIN_S, fault) for fault in _draw_losses(rng, names, LOSSY_S)]
    world.run(until=inflict(world, losses))
    world.checkers.reached_round(int(world.now / ROUND_MAX_S))
    world.checkers.mixed_evenly(IMBALANCE_MAX + 2)  # The count decays, and reports get lost.

    kinds = (*KINDS, (LOSS_WEIGHT, _draw_losses))
    schedule = draw_schedule(
        rng, names, world.now, world.now + LOSSY_FAULTS_S, rng.randint(3, 8), kinds
    )
    world.run(until=inflict(world, schedule))
    finish_gossip(world)
    return world


def _draw_lossy_swarm(rng: random.Random) -> Swarm:
    mix1, mix2, by_quorum = rng.choice(MIXES)
    sizes = rng.choice((LOSSY_SIZES, LOSSY_SIZES, None))
    plan = GossipPlan(
        mix1=mix1,
        mix2=mix2,
        seed="lossy",
        by_quorum=by_quorum,
        sizes=sizes,
    )
    return Swarm(
        num_machines=rng.randint(3, 5),
        num_fragments=2,
        inner_steps=3 if sizes else 6,
        payload_bytes=LOSSY_SIZES.whole_bytes,
        state_bytes=400_000,
        gossip=plan,
    )


def _draw_losses(rng: random.Random, names: Sequence[PeerId], duration_s: float) -> Sequence[Fault]:
    """Draws losses on all links, or of everything that one machine sends or receives."""
    one = (names[0],)
    everybody = tuple(names)
    cases = ((everybody, everybody, 0.3), (one, everybody, 1.0), (everybody, one, 1.0))
    senders, receivers, share = rng.choice(cases)
    loss = VectorLoss(senders, receivers, share, is_silent=rng.random() < 0.5)
    return [LostVectors(loss, duration_s)]
