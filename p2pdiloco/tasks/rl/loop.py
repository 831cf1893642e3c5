"""The task `rl` and its inner loop: one AdamW step of GRPO for each minibatch of a share.

A *share* is this learner's portion of one RL step's episodes. It is split into one *part* for each
inner step, and a part has one minibatch unless the dispatcher has enlarged the step (shares.py).

With a KL penalty, the reference policy is renewed every `reference_steps` merges, as in GRPO's
outer iterations. It is the first version of that period that the learner receives, so a late joiner
has a newer reference than the others.

Two rules make the mean of the learners' updates resemble the update of a single trainer:

- Adam divides by the gradient's noise, which for 1/M of the episodes is sqrt(M) times larger. The
  learning rate is therefore multiplied by sqrt(M).
- The rate's schedule counts only the updates that a learner has applied. Adam's first updates are
  large whatever the gradient, so steps without an update must not use up the warm-up.
"""

import math
from collections.abc import Sequence
from statistics import fmean

import torch
from transformers import PreTrainedModel

from p2pdiloco.learn.inner_loop import FittedLoop
from p2pdiloco.learn.local_model import StepResult
from p2pdiloco.models.memory.fit import Fit, rl_micro_batch_size, rl_pass_tokens
from p2pdiloco.models.sharing import with_own_weights
from p2pdiloco.optim.fragments import Fragment, fragments_of
from p2pdiloco.planning.evaluation import HeldOutSize
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.base import Task
from p2pdiloco.tasks.rl.gradient import Gradient, accumulate
from p2pdiloco.tasks.rl.packing import Weighted, batches, batches_by_prompt, totals_of
from p2pdiloco.tasks.rl.rules import limits_of, loss_rules_of, rl_of
from p2pdiloco.tasks.rl.shares import Part, Shares

RATE_FACTOR_MAX = 4.0
"""The cap on the learning rate's factor sqrt(M), which 16 equal shares reach.

A learner takes its later steps from where the first has led, so that one must not be too long.
"""


class RlTask(Task):
    """The RL task. It has no held-out loss: a rollout worker evaluates its models by reward."""

    def trainer(self, model: PreTrainedModel, node_key: str, device: str, fit: Fit) -> RlLoop:
        return RlLoop(model, shares_of(self.spec), self.spec, fragments_of(self.spec), device, fit)

    def held_out_size(self) -> HeldOutSize:
        """The held-out tasks are always played together, so they count as a single example."""
        return HeldOutSize(num_standard=1, num_examples=1)


def shares_of(spec: RunSpec) -> Shares:
    """Returns an empty queue of shares."""
    rl = rl_of(spec)
    keeps_groups = spec.model.checkpoint is not None
    return Shares(
        spec.sync.inner_steps, rl.group_size, rl.lag_max, rl.variant, keeps_groups=keeps_groups
    )


class RlLoop(FittedLoop):
    """The GRPO loop. Dropout is off, as it was when the episodes were rolled out. Its `cursor`
    counts the updates."""

    def __init__(
        self,
        model: torch.nn.Module,
        shares: Shares,
        spec: RunSpec,
        fragments: Sequence[Fragment],
        device: torch.device | str = "cpu",
        fit: Fit | None = None,
    ) -> None:
        fit = fit or Fit("float32", rl_micro_batch_size(spec))
        super().__init__(model, spec.inner, fragments, device, fit)
        self.model.eval()
        self.shares = shares
        self._is_pretrained = spec.model.checkpoint is not None
        self._shares_prefixes = self._is_pretrained and self._can_share_prefixes()
        self._kernels = self._probe_kernels()
        self._pass_tokens_max = rl_pass_tokens(spec)
        self._length_max = spec.data.sequence_length
        self._temperature = rl_of(spec).temperature
        self._loss_rules = loss_rules_of(spec)
        self._reference_steps = rl_of(spec).reference_steps
        self._reference: torch.nn.Module | None = None
        self._reference_period: int | None = None
        self._scales_rate = spec.sync.merge == "mean"
        self._num_trajectories = rl_of(spec).num_groups_min * rl_of(spec).group_size
        limits = limits_of(spec)
        self._num_tokens_max = min(limits.turns_max * limits.answer_tokens_max, limits.tokens_max)

    def step(self) -> StepResult:
        """Trains on the next part of a share.

        A part without advantages counts as a step, but changes nothing. A part without any finite
        gradient counts as a step without tokens, since no other part can replace it.
        """
        part = self.shares.take()
        # The model is a single fragment, so `steps[0]` counts the steps since the last merge.
        if self._loss_rules.kl_weight and not self.steps[0]:
            self._update_reference()
        if not part.chosen:
            self._begin_update(part)
        updates = [self._learn(part, minibatch) for minibatch in part.minibatches]
        gradients = [gradient for gradient, is_applied in updates if is_applied]
        num_tokens = part.num_tokens if gradients or not updates else 0
        self.count_step(num_tokens)
        self.shares.record_step(part, gradients)
        loss = fmean([gradient.loss for gradient, _ in updates] or [0.0])
        processed_tokens = sum(len(weighted.episode.tokens) for weighted in part.chosen)
        return StepResult(loss, num_tokens, processed_tokens=processed_tokens)

    def _begin_update(self, part: Part) -> None:
        """Sets the learning rate of the next update, by the two rules above."""
        self.follow(self.cursor)
        self._begin_step()
        if self._scales_rate and part.share_size:
            num_shares = part.growth * self._num_trajectories / part.share_size
            self.learning_rate *= min(math.sqrt(num_shares), RATE_FACTOR_MAX)

    def _learn(self, part: Part, minibatch: Sequence[Weighted]) -> tuple[Gradient, bool]:
        """Takes one update. Returns its gradient, and whether that was finite and was applied."""
        self._begin_update(part)
        gradient = self._with_room(lambda: self._accumulate(minibatch), len(minibatch))
        is_finite = self._clip()
        if is_finite:
            self._optimizer.step(self.learning_rate)
            self.cursor += 1
        self._optimizer.zero_grad()
        return gradient, is_finite

    def _accumulate(self, minibatch: Sequence[Weighted]) -> Gradient:
        num_tokens = min(self._pass_tokens_max, self.fit.micro_batch_size * self._length_max)
        batched = batches_by_prompt if self._is_pretrained else batches
        with self._kernels.applied():
            return accumulate(
                self.model,
                batched(minibatch, num_tokens),
                totals_of(minibatch, self._num_tokens_max),
                self._loss_rules,
                self._temperature,
                self._reference,
                shares_prefixes=self._shares_prefixes,
                checkpoints=self.fit.gradient_checkpointing,
                precision=self._precision,
            )

    def _update_reference(self) -> None:
        """Renews the reference if due. It must be called before the first step on a received
        version."""
        version = self.shares.version
        assert version is not None, "there was a part"
        if self._reference_period != version // self._reference_steps:
            self._reference_period = version // self._reference_steps
            self._reference = None  # frees the old copy first
            self._reference = with_own_weights(self.model).requires_grad_(False)
