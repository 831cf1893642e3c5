"""The workloads and cells of `benchmarks.worth`, and the tuned rungs of their ladders."""

from dataclasses import dataclass, field
from typing import Any

from pydantic import JsonValue

from benchmarks.convergence.text_workload import DENSE, LENGTH, TextWorkload
from benchmarks.convergence.vision_workload import FASHION_MNIST, VisionWorkload
from benchmarks.convergence.workloads import Workload

TUNING_SEED = 0
TOKENS_S = 2048
"""The speed of one machine."""
BOOTSTRAP_PEER_MBIT_S = 1000.0


@dataclass(frozen=True)
class Rung:
    """Data parallel with the run's inner optimizer: the examples that each machine adds to a step,
    and the factor on the run's learning rates."""

    batch_size: int
    rate_factor: float


@dataclass(frozen=True)
class Job:
    """One machine has the time for `tokens`. An image is `example_tokens` patches."""

    workload: Workload
    tokens: int
    example_tokens: int
    ladder: dict[int, Rung]


@dataclass(frozen=True)
class Cell:
    """Every member has an uplink of `bits` for each token that the fastest one trains."""

    job: str
    speeds: tuple[float, ...]
    bits: float
    settings: dict[str, Any] = field(default_factory=dict)
    bootstrap_peer_is_at_home: bool = False

    @property
    def uplink_mbit_s(self) -> float:
        return self.bits * TOKENS_S / 1e6


_TEXT = TextWorkload(DENSE)
_EXPERTS: dict[str, JsonValue] = {
    "model_type": "qwen3_moe",
    "num_experts": 8,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 96,
    "norm_topk_prob": True,
    "router_aux_loss_coef": 0.01,
}
_TEXT_MOE = TextWorkload({**DENSE, **_EXPERTS})
"""The preset `tiny-moe`, shrunk as `DENSE` shrinks the preset `tiny`. It has 0.35 M parameters, of
which a token uses as many as in the dense model."""
_VISION = VisionWorkload(FASHION_MNIST)
_TEXT_LADDER = {
    1: Rung(8, 1.2),
    2: Rung(4, 1.4),
    4: Rung(4, 1.7),
    8: Rung(4, 1.9),
    16: Rung(4, 2.2),
}
"""The best of a few batches and factors on seed 0. Their neighbours were within 0.005. That of 16
is extrapolated."""
_EXPERTS_LADDER = {1: Rung(8, 1.0), 2: Rung(8, 1.2), 4: Rung(8, 1.4)}
"""Two machines are tuned on seed 0: batches of 4 are worse, and the factors 1.0 and 1.4 are within
0.001 of each other. For four machines, 1.4 beats 1.9 by 0.013. One machine is extrapolated."""
_VISION_LADDER = {1: Rung(16, 0.4), 2: Rung(16, 0.6), 4: Rung(32, 0.7)}
"""For two and four machines, the best of four and of three settings on seed 0. That of one machine
is extrapolated."""

JOBS = {
    "text": Job(_TEXT, 614_400, LENGTH, _TEXT_LADDER),
    "short text": Job(_TEXT, 61_440, LENGTH, {k: Rung(2, 1.7) for k in (1, 2, 4)}),
    "experts": Job(_TEXT_MOE, 614_400, LENGTH, _EXPERTS_LADDER),
    "vision": Job(_VISION, 614_400, 16, _VISION_LADDER),
}
"""5 tokens per parameter, and a tenth of that for the short run. An image has 16 patches, so that
four machines make under three epochs and do not overfit."""

_FOUR, _UNEQUAL = (1.0,) * 4, (1.0, 3 / 50, 1 / 50, 1 / 50)
CELLS = {
    "4-at-60": Cell("text", _FOUR, 60),
    "4-at-250": Cell("text", _FOUR, 250),
    "4-at-5000": Cell("text", _FOUR, 5000),
    "16-at-250": Cell("text", 4 * _FOUR, 250),
    "16-at-5000": Cell("text", 4 * _FOUR, 5000),
    "gossip": Cell("text", _FOUR, 250, {"sync.strategy": "gossip"}),
    "factored": Cell("text", _FOUR, 250, {"sync.strategy": "factored"}),
    "unequal": Cell("text", _UNEQUAL, 250),
    "short": Cell("short text", _FOUR, 250),
    "experts": Cell("experts", _FOUR, 250),
    "vision": Cell("vision", _FOUR, 250),
    "first-peer-at-home": Cell("text", _FOUR, 250, bootstrap_peer_is_at_home=True),
}
