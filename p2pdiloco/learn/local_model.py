"""The base of all inner loops: a model, its optimizer and its fragments.

`LocalModel` has the parts of a step that all tasks share: the learning-rate schedule, clipping, the
update, and the checkpoint of the optimizer. A subclass supplies the batches and their loss. The
node calls `follow`, `set_peaks`, `steer` and `deal` between steps, to adjust this learner to the
run.

Steps are counted in inner steps of `InnerSpec.step_examples` examples, so one update on a larger
batch counts as several.

Fragments are read and written as f32 [n]. Decoupled DiLoCo (arXiv 2604.21428) leaves two choices
open. Here, the optimizer's moments are kept when a fragment is overwritten, and the learning rate
follows the learner's cumulative steps, or the run's.
"""

import math
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.learn.inner_optimizer import InnerOptimizer
from p2pdiloco.learn.mixed_precision import MixedPrecision
from p2pdiloco.learn.parallel import Parallelism
from p2pdiloco.models.fragment_tensors import FragmentTensors, LocalFragments
from p2pdiloco.models.memory.fit import Fit, Precision
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.protocol.blocks import Span
from p2pdiloco.spec import InnerSpec

COSINE_FLOOR = 0.1
"""The share of the learning rate at which the cosine schedule stays."""


@dataclass(frozen=True, slots=True)
class StepResult:
    """The outcome of a step: its loss (nats per token for text) and its number of target tokens.

    A skipped step has 0 tokens.
    """

    loss: float
    tokens: int
    steps: int = 1
    """The size of this update, in steps of `InnerSpec.step_examples`. All step counters use this
    unit."""
    blocks: tuple[Span, ...] = ()
    """The assigned blocks of the data that this step has begun to read."""
    processed_tokens: int = 0
    """All tokens of the batch, prompts included, or 0 if the loop does not count them."""
    gradient_norm: float = 0.0
    """The gradient's norm before clipping, times the square root of `steps`.

    A small batch is mostly noise, so that product hardly depends on the batch. It is 0 if the loop
    does not report it.
    """


class LocalModel(LocalFragments):
    """A model in training, whose fragments hold the trained parameters and the run's buffers."""

    cursor: int = 0
    """The position in the subclass's data stream, which is saved in the checkpoint."""
    fit: Fit | None = None
    """The current precision and micro-batch size, if the subclass adapts them."""

    def __init__(
        self,
        model: torch.nn.Module,
        spec: InnerSpec,
        fragments: Sequence[Fragment],
        device: torch.device | str = "cpu",
        precision: Precision = "float32",
    ) -> None:
        self.model = model.to(device)
        self.num_steps = 0
        self.learning_rate = 0.0
        """AdamW's rate in the last step."""
        self.parallelism = Parallelism()
        """The role of this device; replaced if it is one of several ranks."""
        self._spec = spec
        self._device = torch.device(device)
        self._precision = MixedPrecision(precision, self._device)
        self._steps_behind = 0
        """The number of steps by which the schedule is ahead of `num_steps`."""
        self._rate_factor = 1.0
        self._batch_factor = spec.batch_steps
        """The size of an update's batch, in inner steps."""
        self._gradient_norm = 0.0
        """The norm of the last gradient, before clipping."""
        self._parameters = trained_parameters(model)
        merged = {slot.name for each in fragments for slot in each.slots if slot.is_buffer}
        buffers = {name: each for name, each in model.named_buffers() if name in merged}
        state = {**self._parameters, **buffers}
        _check_plan(fragments, state)
        super().__init__(FragmentTensors(state, fragments))
        self._optimizer = InnerOptimizer(model, spec, self._device)

    @property
    def loss_scale(self) -> float:
        """The factor on the loss.

        While it is above 1, a skipped step may only mean that fp16 needs a lower scale.
        """
        return self._precision.loss_scale

    def step(self) -> StepResult:
        """Takes one inner step. Each subclass implements this for its own batches."""
        raise NotImplementedError

    def follow(self, step: int) -> None:
        """Sets the learning-rate schedule to this step of the run; local steps count from there."""
        self._steps_behind = max(0, step) - self.num_steps

    def set_peaks(self, learning_rate: float, muon_learning_rate: float) -> None:
        """Replaces the peak rates of AdamW and Muon. The schedule and the moments are kept."""
        peaks = {"learning_rate": learning_rate, "muon_learning_rate": muon_learning_rate}
        self._spec = self._spec.model_copy(update=peaks)
        self._optimizer.spec = self._spec

    def steer(self, rate_factor: float, batch_factor: int) -> None:
        """Sets a factor on the scheduled learning rates, and the batch size, from the next step on.

        `batch_factor` is that size in inner steps. The spec's own batch has
        `InnerSpec.batch_steps`.
        """
        self._rate_factor = rate_factor
        self._batch_factor = batch_factor

    def deal(self, spans: Sequence[Span]) -> None:
        """Assigns the blocks of data to read next. A loop without data assignment ignores them."""

    def _begin_step(self) -> None:
        """Sets the learning rate, advances `num_steps`, and clears the gradients."""
        step = self.num_steps + self._steps_behind
        scheduled = learning_rate_at(self._spec, step, self._batch_factor)
        self.learning_rate = self._rate_factor * scheduled
        self.num_steps += self._batch_factor
        self._optimizer.zero_grad()

    def _clip(self) -> bool:
        """Unscales and clips the gradient, and returns whether it is finite.

        In fp16, this also adapts the loss scale.
        """
        self._precision.unscale(self._parameters.values())
        norm = self.parallelism.clip(self._parameters.values(), self._spec.clip_norm)
        is_finite = math.isfinite(norm)
        self._gradient_norm = norm if is_finite else 0.0
        self._precision.update(is_finite)
        return is_finite

    def _update(self, num_tokens: int) -> int:
        """Steps the optimizer, counts the step, and returns `num_tokens`.

        The update is in place, so the weights and moments are unusable after an error.
        """
        self._optimizer.step(self.learning_rate)
        self._optimizer.zero_grad()  # frees the gradients' memory for snapshots
        self.count_step(num_tokens, self._batch_factor)
        return num_tokens

    def save(self, path: Path) -> None:
        """Atomically writes the moments, the step count and the cursor, but not the weights."""
        tensors = self._optimizer.state()
        tensors["num_steps"] = torch.tensor(self.num_steps)
        tensors["cursor"] = torch.tensor(self.cursor)
        unfinished = path.with_name(path.name + ".tmp")
        try:
            _save_tensors(tensors, unfinished)
            os.replace(unfinished, path)
        except (OSError, SafetensorError) as error:
            unfinished.unlink(missing_ok=True)
            raise StoreError(
                f"the learner's checkpoint {path} cannot be written ({error}); free some disk space"
            ) from error

    def help_to_save(self) -> None:
        """Takes part in another rank's `save` of a sharded model.

        Gathering each moment needs all ranks, so this rank goes through them too, and drops them.
        """
        for _ in self._optimizer.moments():
            pass

    def load(self, path: Path) -> None:
        """Reads what `save` wrote, or raises StoreError.

        The weights are set separately, by `overwrite_fragment`.
        """
        try:
            tensors = load_file(path)
            num_steps = int(tensors.pop("num_steps"))
            cursor = int(tensors.pop("cursor"))
            self._optimizer.restore(tensors)
        except (OSError, SafetensorError, KeyError, ValueError) as error:
            raise StoreError(
                f"{path} is not a usable checkpoint for this model ({error}); remove it to"
                " start with fresh Adam moments"
            ) from error
        self.num_steps = num_steps
        self.cursor = cursor


def learning_rate_at(spec: InnerSpec, step: int, batch_factor: int = 1) -> float:
    """Returns the learning rate of a step, counted from 0.

    A linear warm-up is followed by a constant or cosine schedule. The decay of the schedule
    `linear` is applied through `steer` instead. The warm-up has the same number of updates at any
    batch size.
    """
    warmup = min(1.0, (step / batch_factor + 1) / spec.warmup_steps) if spec.warmup_steps else 1.0
    if spec.schedule != "cosine":
        return spec.learning_rate * warmup
    batches = step / spec.batch_steps
    progress = (batches - spec.warmup_steps) / (spec.decay_steps - spec.warmup_steps)
    progress = min(1.0, max(0.0, progress))
    cosine = 0.5 * (1 + math.cos(math.pi * progress))
    return spec.learning_rate * warmup * (COSINE_FLOOR + (1 - COSINE_FLOOR) * cosine)


def _check_plan(fragments: Sequence[Fragment], parameters: dict[str, torch.Tensor]) -> None:
    """Raises UserError unless the fragments list exactly these tensors, in these shapes."""
    planned = {slot.name: slot.shape for fragment in fragments for slot in fragment.slots}
    actual = {name: tuple(parameter.shape) for name, parameter in parameters.items()}
    if planned != actual:
        names = sorted(
            name for name in planned.keys() | actual.keys() if planned.get(name) != actual.get(name)
        )
        first = names[0]
        raise UserError(
            f"the fragments were planned for another model: {len(names)} tensors differ, the first"
            f" is {first} ({planned.get(first)} planned, {actual.get(first)} in the model)"
        )


def _save_tensors(tensors: dict[str, torch.Tensor], path: Path) -> None:
    """Saves the tensors, and raises any error of the operating system as OSError.

    safetensors gives the error's number only in the text of its own exception.
    """
    try:
        save_file(tensors, path)
    except SafetensorError as error:
        found = re.search(r"\(os error (\d+)\)", str(error))
        if found is None:
            raise
        number = int(found[1])
        raise OSError(number, os.strerror(number)) from error
