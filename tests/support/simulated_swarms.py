"""A pair of simulated machines under each strategy."""

from dataclasses import replace

from p2pdiloco.planning.gossip import MixSizes
from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.strategies.gossip.topology import everybody

PAIR = Swarm(num_machines=2, num_fragments=2, state_bytes=1000)
SCALED = PAIR.with_defaults(10**6)
SIZES = MixSizes(
    mix="GlobalM1",
    group_max=16,
    num_values=10**5,
    whole_bytes=10**5,
    difference_bytes=None,
    last_bytes=10**5,
    outer_wait_share=0.0,
)
GOSSIP = GossipPlan(mix1=everybody, mix2=None, seed="test", by_quorum=False)
SWARMS = {
    "scaled": SCALED,
    "adaptive": replace(SCALED, autoscales=False, keep_in_flight=0.75),
    "fixed": PAIR,
    "diloco": replace(PAIR, blocks=True),
    "hybrid": replace(PAIR, mixes_below_quorum=True),
    "gossip": replace(PAIR, gossip=GOSSIP),
    "adaptive gossip": replace(PAIR, gossip=replace(GOSSIP, sizes=SIZES)),
    "factored": replace(PAIR, quorum=2, gossip=replace(GOSSIP, mix2=everybody, by_quorum=True)),
}
