"""The pairs of mixes that Factored Gossip DiLoCo names. The round is in `optim/mixing.py`."""

from dataclasses import dataclass
from typing import Literal

from p2pdiloco.protocol.mixing_plan import Topology
from p2pdiloco.strategies.gossip.topology import PAIRS, everybody


@dataclass(frozen=True, slots=True)
class Factors:
    """The two mixes of a strategy; None is the identity."""

    mix1: Topology | None
    mix2: Topology | None
    mix2_tensors: Literal["all", "ends"] = "all"
    """`ends`: embedding, head and the shallowest layers (`end_tensors`)."""


DILOCO = Factors(None, everybody)
"""Plain DiLoCo: everything blocks, and all workers agree."""
GLOBAL_M1 = Factors(everybody, None)
"""The instance in which nothing blocks."""
GLOBAL_M1_LOCAL_M2 = Factors(everybody, PAIRS)
"""Only a small group blocks; the size of the paper's groups is not known to us."""
PAIRWISE = Factors(PAIRS, None)
"""Mixing in pairs: nothing blocks, and a round costs the same in a swarm of any size."""
