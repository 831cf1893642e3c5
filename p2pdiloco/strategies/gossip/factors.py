"""The combinations of Mix1 and Mix2 that Factored Gossip DiLoCo names.

The arithmetic of a round is in `optim/mixing.py`.
"""

from dataclasses import dataclass
from typing import Literal

from p2pdiloco.protocol.mixing_plan import Topology
from p2pdiloco.strategies.gossip.topology import PAIRS, everybody


@dataclass(frozen=True, slots=True)
class Factors:
    """The topologies of a strategy's two mixes. None means that it leaves that mix out."""

    mix1: Topology | None
    mix2: Topology | None
    mix2_tensors: Literal["all", "ends"] = "all"
    """The tensors that Mix2 covers. `ends` means the embedding, the head and the shallowest layers
    (see `end_tensors`)."""


DILOCO = Factors(None, everybody)
"""Plain DiLoCo: workers wait for all outer gradients, and so always agree."""
GLOBAL_M1 = Factors(everybody, None)
"""All workers average their parameters in the background, and nobody waits."""
GLOBAL_M1_LOCAL_M2 = Factors(everybody, PAIRS)
"""As `GLOBAL_M1`, and workers also wait for the outer gradients of a small group. We use pairs,
because we do not know the size of the paper's groups."""
PAIRWISE = Factors(PAIRS, None)
"""Workers mix in pairs and never wait. A round costs the same in a swarm of any size."""
