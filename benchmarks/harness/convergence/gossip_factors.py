"""The combinations of Mix1 and Mix2 that Factored Gossip DiLoCo names, and their disagreement.

The arithmetic of a round is in `p2pdiloco/optim/mixing.py`.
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


def disagreement_limit(
    rho1: float, rho2: float, learning_rate: float = 1.0, momentum_factor: float = 0.0
) -> float:
    """Returns the mean squared distance of the workers from their mean, in the steady state.

    The distance is taken before the mixes. Its unit is the drift of a worker in one round's inner
    steps, modelled as independent noise. `rho1` and `rho2` are the shares of the squared
    disagreement that Mix1 and Mix2 leave: 0 for an exact average, 1 for no mix.

    Plain steps of rate 1 give the paper's 1 + rho2 / (1 - rho1). The outer step is derived here:
    private momentum s remembers differences that Mix1 has taken out of the starts x, so with
    Nesterov they enter again. With S, C, V the settled means of |s|^2, <x, s>, |x|^2 about the mean
    and mixes as independent random projections (exact averages, random groups):

        S = rho2 / (1 - mu^2)        C = -lr ((1 + mu) rho2 + mu^3 S) / (1 - mu rho1)
        V = (lr^2 ((1 + mu)^2 rho2 + mu^4 S) - 2 lr mu^2 rho1 C) / (1 - rho1)
    """
    lr = learning_rate
    mu = momentum_factor
    momentum = rho2 / (1 - mu**2)
    crossed = -lr * ((1 + mu) * rho2 + mu**3 * momentum) / (1 - mu * rho1)
    entering = lr**2 * ((1 + mu) ** 2 * rho2 + mu**4 * momentum)
    return 1 + (entering - 2 * lr * mu**2 * rho1 * crossed) / (1 - rho1)
