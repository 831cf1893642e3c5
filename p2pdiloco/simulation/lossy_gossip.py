"""A simulation run of gossip over links that lose vectors, without and then with other faults."""

import random
from collections.abc import Sequence

from p2pdiloco.planning.gossip import MixSizes
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.simulation.faults import Fault, LostVectors
from p2pdiloco.simulation.mixing import VectorLoss
from p2pdiloco.simulation.runtime import Swarm, Trace
from p2pdiloco.simulation.schedule import KINDS, draw_schedule, inflict
from p2pdiloco.simulation.trial import FAULTS_BEGIN_S, MIXES, finish_gossip
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.gossip.pair_exchange import IMBALANCE_MAX

LOSSY_S = 60.0
"""The time in which only vectors are lost. It is long enough to reach `IMBALANCE_MAX`."""
ROUND_MAX_S = 8.0
"""The limit on the mean duration of a round in that time. It is below the transport's timeout."""
FAULTY_S = 30.0
LOSS_WEIGHT = 12
"""The weight of lost vectors among `KINDS`, which makes them about a third of the faults."""
SIZES = MixSizes(
    mix="hypercube",
    group_max=16,
    num_values=30_000,
    whole_bytes=30_000,
    difference_bytes=None,
    last_bytes=30_000,
    outer_wait_share=0.3,
)


def simulate_lossy_gossip(seed: int, trace: Trace | None = None) -> World:
    """Runs one seed with adaptive or fixed rounds, or raises PromiseBroken."""
    rng = random.Random(seed)
    world = World(seed, _draw_swarm(rng), trace)
    world.checkers.replay_command = f"python -m p2pdiloco.simulation {seed} lossy-gossip"
    names = list(world.machines)
    world.start_all()

    losses = [(FAULTS_BEGIN_S, fault) for fault in _draw_losses(rng, names, LOSSY_S)]
    world.run(until=inflict(world, losses))
    world.checkers.reached_round(int(world.now / ROUND_MAX_S))
    world.checkers.mixed_evenly(IMBALANCE_MAX + 2)  # The count decays, and reports get lost.

    kinds = (*KINDS, (LOSS_WEIGHT, _draw_losses))
    schedule = draw_schedule(rng, names, world.now, world.now + FAULTY_S, rng.randint(3, 8), kinds)
    world.run(until=inflict(world, schedule))
    finish_gossip(world)
    return world


def _draw_swarm(rng: random.Random) -> Swarm:
    mix1, mix2, by_quorum = rng.choice(MIXES)
    sizes = rng.choice((SIZES, SIZES, None))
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
        payload_bytes=SIZES.whole_bytes,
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
