"""The rl inner loop: one AdamW step of GRPO per part of a share, while `shares.has_part`.

With a KL penalty, the reference policy is renewed every `reference_steps` merges, as in GRPO's
outer iterations. It is the first version of that period that the learner receives, so a late joiner
has a newer reference than the others.
"""

import copy
from collections.abc import Sequence

import torch

from p2pdiloco.learn.local_model import LocalModel, StepResult
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.rl.losses import Totals
from p2pdiloco.tasks.rl.packing import batches, totals_of
from p2pdiloco.tasks.rl.rules import limits_of, loss_rules_of, rl_of
from p2pdiloco.tasks.rl.shares import Part, Shares
from p2pdiloco.tasks.rl.step import Gradient, accumulate

BATCH_TOKENS_MAX = 8192
"""Tokens per forward pass, which bounds the memory of the logits."""


def shares_of(spec: RunSpec) -> Shares:
    """Returns an empty queue of shares."""
    rl = rl_of(spec)
    return Shares(spec.sync.inner_steps, rl.group_size, rl.lag_max, rl.variant)


class RlLoop(LocalModel):
    """Dropout is off, as it was when the episodes were rolled out."""

    def __init__(
        self,
        model: torch.nn.Module,
        shares: Shares,
        spec: RunSpec,
        fragments: Sequence[Fragment],
        device: torch.device | str = "cpu",
    ) -> None:
        super().__init__(model, spec.inner, fragments, device)
        self.model.eval()
        self.shares = shares
        self._temperature = rl_of(spec).temperature
        self._loss_rules = loss_rules_of(spec)
        self._reference_steps = rl_of(spec).reference_steps
        self._reference: torch.nn.Module | None = None
        self._reference_period: int | None = None
        limits = limits_of(spec)
        self._num_tokens_max = min(limits.turns_max * limits.answer_tokens_max, limits.tokens_max)

    def step(self) -> StepResult:
        """Trains on the next part. A part without advantages counts but changes nothing. One with a
        non-finite gradient counts without its tokens, since no other part can replace it."""
        part = self.shares.take()
        if self._loss_rules.kl_weight and not self.steps[0]:
            self._update_reference()
        self._begin_step()
        if not part.chosen:
            self.count_step(part.num_tokens)
            self.shares.record_step(part, None)
            return StepResult(0.0, part.num_tokens)
        gradient = self._accumulate(part, totals_of(part.chosen, self._num_tokens_max))
        num_tokens = self._end_step(part.num_tokens)
        if not num_tokens:
            self.count_step(0)
        self.shares.record_step(part, gradient if num_tokens else None)
        return StepResult(gradient.loss, num_tokens)

    def _accumulate(self, part: Part, totals: Totals) -> Gradient:
        parts = batches(part.chosen, BATCH_TOKENS_MAX)
        return accumulate(
            self.model, parts, totals, self._loss_rules, self._temperature, self._reference
        )

    def _update_reference(self) -> None:
        """Must be called before the first step on a received version."""
        version = self.shares.version
        assert version is not None, "there was a part"
        if self._reference_period != version // self._reference_steps:
            self._reference_period = version // self._reference_steps
            self._reference = None  # frees the old copy first
            self._reference = copy.deepcopy(self.model).requires_grad_(False)
