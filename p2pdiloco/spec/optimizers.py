"""The tables [inner] and [outer] of the run spec.

The run counts its work in inner steps, and not in the optimizer's updates, so that members with
different batch sizes can be compared. Unless `batch_divisor` is set, an inner step is one batch of
`batch_size`. With a batch of 16 and a divisor of 4, it is 4 examples, and an update on the whole
batch counts as 4 steps.
"""

import math
from typing import Literal, Self

from pydantic import Field, ValidationInfo, model_validator

from p2pdiloco.spec.section import OptimizerName, Section, Share


class InnerSpec(Section):
    """The inner optimizer, which each learner runs between merges."""

    optimizer: OptimizerName = "adamw"
    """`muon` is Muon for the hidden matrices, and AdamW for the rest."""
    muon_learning_rate: float = Field(default=0.01, gt=0, le=1)
    """Muon's peak learning rate."""
    muon_momentum: Share = 0.8
    """The decay of Muon's momentum."""
    learning_rate: float = Field(default=3e-3, gt=0, le=1)
    """AdamW's peak learning rate."""
    betas: tuple[Share, Share] = (0.9, 0.95)
    """Decay of Adam's first and second moment."""
    dpo_beta: float = Field(default=0.1, gt=0, le=100)
    """In the task dpo: the higher it is, the closer the model stays to the one it began as."""
    weight_decay: float = Field(default=0.1, ge=0, le=1)
    """Decoupled from the gradient; matrices only."""
    warmup_steps: int = Field(default=20, ge=0)
    """The updates over which the learning rates rise linearly. With sync.adaptive, a late joiner
    does not warm up again."""
    schedule: Literal["constant", "cosine", "linear"] = "constant"
    """The schedule after the warm-up. `linear` falls to zero at the run's end, also an amended one,
    and is constant in a run without an end."""
    decay_steps: int = Field(default=4000, ge=1)
    """The length of the schedule `cosine`, including the warm-up, in batches of batch_size. The
    learning rates have then fallen to a tenth of their peaks, and stay there."""
    batch_size: int = Field(default=4, ge=1, le=1 << 16)
    """Sequences, conversations or images per update and node, in micro-batches as needed."""
    batch_divisor: Literal[1, 2, 4, 8, 16] = 1
    """With autoscale: the largest factor by which a member may divide batch_size. One inner step is
    then the smallest such batch."""
    critical_batch_size: int = Field(default=0, ge=0, le=1 << 16)
    """With batch_divisor: the batch of all members together beyond which a larger one saves few
    updates. Each member chooses its own batch from it. With 0, it takes the smallest that keeps its
    device busy."""
    autoscale: bool = False
    """Whether the run scales batch_size, the learning rates and the outer step, which are then
    given for one machine alone. It needs sync.adaptive, and has no effect on RL and scripts."""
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
        """Refuses a cosine schedule that has no batches left for its decay.

        The decay runs from batch `warmup_steps` to batch `decay_steps`, so here both keys count
        batches of `batch_size`; see `learn.local_model.learning_rate_at`.
        """
        if not self.is_final(info, "warmup_steps"):
            return self  # The draft leaves the key out, and its recipe may still change it.
        if self.schedule == "cosine" and self.decay_steps <= self.warmup_steps:
            raise ValueError(
                f"decay_steps must be larger than warmup_steps = {self.warmup_steps}, "
                f"got {self.decay_steps}"
            )
        return self


class OuterSpec(Section):
    """The outer optimizer, which applies each merge."""

    learning_rate: float = Field(default=0.5, gt=0, le=10)
    """The factor on the merged outer gradient."""
    momentum: Share = 0.3
    """Nesterov's momentum."""
    trend_decay: Share = 0.0
    """With inner.autoscale, in place of momentum: the decay of the outer EMA, a moving average of
    the merges. With 0 the run has none."""

    @model_validator(mode="after")
    def _one_momentum(self, info: ValidationInfo) -> Self:
        """Refuses an outer EMA beside a momentum, since a fragment stores only one of the two."""
        if not self.is_final(info, "momentum"):
            return self  # The draft leaves the key out, and its recipe may still change it.
        if self.trend_decay and self.momentum:
            raise ValueError(f"trend_decay needs momentum = 0, got {self.momentum}")
        return self
