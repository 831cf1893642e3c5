"""The tables [inner] and [outer] of the run spec."""

import math
from typing import Literal, Self

from pydantic import Field, ValidationInfo, model_validator

from p2pdiloco.spec.section import OptimizerName, Section, Share, added


class InnerSpec(Section):
    """The inner optimizer, as every learner runs it between merges."""

    optimizer: OptimizerName = added("adamw")
    """`muon`: Muon for the hidden matrices and AdamW for the rest. It learns more per step, but its
    step is slow for wide models with small batches."""
    muon_learning_rate: float = added(0.01, gt=0, le=1)
    """Muon's peak; it follows the same schedule."""
    muon_momentum: Share = added(0.8)
    """The decay of Muon's momentum."""
    learning_rate: float = Field(default=3e-3, gt=0, le=1)
    """AdamW's peak, reached after the warm-up."""
    betas: tuple[Share, Share] = (0.9, 0.95)
    """Decay of Adam's first and second moment."""
    dpo_beta: float = added(0.1, gt=0, le=100)
    """In the task dpo: the higher it is, the closer the model stays to the one it began as."""
    weight_decay: float = Field(default=0.1, ge=0, le=1)
    """Decoupled from the gradient; matrices only."""
    warmup_steps: int = Field(default=20, ge=0)
    """Steps of linear warm-up. With sync.adaptive they are the run's, otherwise each node's own."""
    schedule: Literal["constant", "cosine", "linear"] = "constant"
    """The schedule after the warm-up. `linear` falls to zero at the run's end, also an amended one,
    and is constant in a run without an end."""
    decay_steps: int = Field(default=4000, ge=1)
    """Whole batches after which `cosine` has come down to a tenth of the rate, and stays."""
    batch_size: int = Field(default=4, ge=1, le=1 << 16)
    """Sequences, conversations or images per update and node, in micro-batches as needed."""
    batch_divisor: Literal[1, 2, 4, 8, 16] = added(1)
    """With autoscale: a member may divide batch_size by up to this, as far as its device stays busy
    and the examples divide evenly. Steps then count the smallest of these batches."""
    critical_batch_size: int = added(0, ge=0, le=1 << 16)
    """With a divided batch: the examples of all members in an update at which a run needs twice the
    fewest updates. Each member derives its fastest batch from this and from what an update costs
    it, and may exceed batch_size for that. With 0 it only keeps its device busy."""
    autoscale: bool = added(False)
    """Whether batch_size and the learning rates are those of one machine alone, and are scaled up,
    with the outer step, to suit the period and the number of members. It needs sync.adaptive, and
    has no effect on RL and scripts, or on paced runs before the rules "0.5"."""
    clip_norm: float = Field(default=1.0, gt=0)
    """Gradients are scaled down to this norm."""

    @property
    def batch_steps(self) -> int:
        """The number of inner steps that one update on `batch_size` examples counts as."""
        return math.gcd(self.batch_size, self.batch_divisor)

    @property
    def step_examples(self) -> int:
        """The number of examples in one inner step, the smallest part of a divided batch."""
        return self.batch_size // self.batch_steps

    @property
    def critical_steps(self) -> int:
        """The critical batch size in inner steps. It is 0 if none is set or the batch is not
        divided."""
        is_divided = self.batch_steps > 1
        return math.ceil(self.critical_batch_size / self.step_examples) if is_divided else 0

    @model_validator(mode="after")
    def _decay_after_warmup(self, info: ValidationInfo) -> Self:
        is_early = self.decay_steps <= self.warmup_steps and self.is_final(info, "warmup_steps")
        if self.schedule == "cosine" and is_early:
            raise ValueError(
                f"decay_steps must be larger than warmup_steps = {self.warmup_steps}, "
                f"got {self.decay_steps}"
            )
        return self


class OuterSpec(Section):
    """The outer optimizer, SGD with Nesterov momentum, as every replica applies it to a merge."""

    learning_rate: float = Field(default=0.5, gt=0, le=10)
    """The factor on the merged outer gradient."""
    momentum: Share = 0.3
    """0 merges by plain steps."""
    trend_decay: Share = added(0.0)
    """With inner.autoscale, in place of momentum: the decay of the outer EMA, a moving average of
    the merges. Each step adds more of it in a larger swarm. 0 keeps none."""

    @model_validator(mode="after")
    def _one_momentum(self, info: ValidationInfo) -> Self:
        if self.trend_decay and self.momentum and self.is_final(info, "momentum"):
            raise ValueError(f"trend_decay needs momentum = 0, got {self.momentum}")
        return self
