"""Inner steps in micro-batches that fit, and the loop of text and chats.

Shapes: B sequences, S tokens, V vocabulary.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Generic, Protocol, TypeVar

import numpy as np
import numpy.typing as npt
import torch
from transformers import PreTrainedModel

from p2pdiloco.data.dealt_stream import DealtStream
from p2pdiloco.data.records import Example
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.learn.local_model import LocalModel, StepResult
from p2pdiloco.learn.loss import forward, target_loss
from p2pdiloco.models.fit import Fit
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.protocol.spans import Span
from p2pdiloco.spec import InnerSpec

DRAWS_MAX = 8
"""The most tries to draw the same batch on all ranks. They differ only if a shard arrives or goes
between their draws."""

E = TypeVar("E")
"""One example of a batch."""


class Stream(Protocol):
    """A source of batches, such as `text.TextStream` or `data.stream.ShardStream`."""

    cursor: int

    def next_batch(self, batch_size: int) -> npt.NDArray[np.int64] | Sequence[Example]:
        """Examples, or int64 [B, S + 1] in which every token is a target."""


class MicroBatchLoop(LocalModel, Generic[E]):
    """An inner loop with gradient accumulation, which never waits and knows no network. A subclass
    supplies the examples and their loss."""

    model: PreTrainedModel
    fit: Fit
    _dealt: DealtStream[E] | None = None

    def __init__(
        self,
        model: torch.nn.Module,
        spec: InnerSpec,
        fragments: Sequence[Fragment],
        device: torch.device | str,
        fit: Fit,
    ) -> None:
        super().__init__(model, spec, fragments, device, fit.precision)
        self._adopt(fit)

    def _next_examples(self, batch_size: int) -> Sequence[E]:
        """The next batch, in the order in which it is cut into micro-batches."""
        raise NotImplementedError

    def _loss(self, examples: Sequence[E]) -> torch.Tensor:
        """Returns the mean loss over the examples' targets."""
        raise NotImplementedError

    def _num_targets(self, examples: Sequence[E]) -> int:
        raise NotImplementedError

    def step(self) -> StepResult:
        """One inner step; a step with a gradient that is not finite is skipped, not counted."""
        examples = self._draw()
        self._begin_step()
        while (loss := self._accumulate(examples)) is None:
            self._shrink()
        loss = self.parallelism.combine(self._parameters.values(), loss)
        tokens = self._end_step(self._num_targets(examples))
        return StepResult(
            loss, tokens, self._batch_factor, self._dealt.begun if self._dealt else ()
        )

    def deal(self, spans: Sequence[Span]) -> None:
        if self._dealt:
            self._dealt.deal(spans)

    def _draw(self) -> Sequence[E]:
        """The next batch, which is the same on every rank."""
        start = self.cursor
        for _ in range(DRAWS_MAX):
            examples = self._next_examples(self._batch_factor * self._spec.batch_size)
            if self.parallelism.all_have(self.cursor):
                return examples
            self.cursor = start
        raise StoreError(f"the ranks drew different batches {DRAWS_MAX} times in a row")

    def _accumulate(self, examples: Sequence[E]) -> float | None:
        """The batch's loss and its gradient; None if memory ran out. Each micro-batch is weighted
        by its target tokens, so the gradient does not depend on how the batch is split."""
        size, num_targets, total = self.fit.micro_batch_size, self._num_targets(examples), 0.0
        try:
            for part, factor in self.parallelism.micro_batches(examples, size):
                with self._precision.autocast():
                    loss = self._loss(part) * (factor * self._num_targets(part) / num_targets)
                self._precision.backward(loss)
                total += loss.item()
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            return None
        return total

    def _shrink(self) -> None:
        self._optimizer.zero_grad()
        before = self.fit
        if not self.parallelism.can_repeat and before.smaller():
            raise MemoryError(f"out of memory with micro-batches of {before.micro_batch_size}")
        self._adopt(before.smaller() or before)
        if self.fit == before:
            raise UserError(
                f"out of memory on {self._device} with one sequence at a time; close other "
                "programs, choose a lower --precision, or join from a larger machine"
            )

    def _adopt(self, fit: Fit) -> None:
        if fit.gradient_checkpointing and self.model.supports_gradient_checkpointing:
            self.model.activation_checkpointing_enable()
            self.fit = fit
        else:
            self.fit = replace(fit, gradient_checkpointing=False)


class InnerLoop(MicroBatchLoop[Example]):
    """The loop of text and chats. Without a `fit` it starts with whole batches."""

    def __init__(
        self,
        model: torch.nn.Module,
        stream: Stream,
        spec: InnerSpec,
        fragments: Sequence[Fragment],
        device: torch.device | str = "cpu",
        *,
        bf16: bool = False,
        fit: Fit | None = None,
    ) -> None:
        fit = fit or Fit("bf16" if bf16 else "float32", spec.batch_size)
        super().__init__(model, spec, fragments, device, fit)
        self._stream = stream
        self._dealt = stream if isinstance(stream, DealtStream) else None

    @property
    def cursor(self) -> int:
        """The position in the stream."""
        return self._stream.cursor

    @cursor.setter
    def cursor(self, value: int) -> None:
        self._stream.cursor = value

    def _next_examples(self, batch_size: int) -> Sequence[Example]:
        examples = _as_examples(self._stream.next_batch(batch_size))
        return sorted(examples, key=lambda example: -len(example.tokens))  # least padding

    def _loss(self, examples: Sequence[Example]) -> torch.Tensor:
        return target_loss(self.model, examples)

    def _num_targets(self, examples: Sequence[Example]) -> int:
        return sum(example.num_targets for example in examples)


def is_out_of_memory(error: Exception) -> bool:
    """Whether an error is an OOM. Only CUDA has a type for it; the other allocators say it in
    words."""
    words = ("can't allocate memory", "out of memory", "std::bad_alloc")
    is_typed = isinstance(error, MemoryError | torch.OutOfMemoryError)
    return is_typed or any(word in str(error) for word in words)


def _as_examples(batch: npt.NDArray[np.int64] | Sequence[Example]) -> Sequence[Example]:
    if isinstance(batch, np.ndarray):
        return [Example(row, np.ones(len(row), np.bool_)) for row in batch]
    return batch


def next_token_loss(model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
    """Mean cross-entropy in nats per token; batch: int64 [B, S + 1]. In training mode a mixture of
    experts adds its balancing loss."""
    logits_bsv, balancing = forward(model, batch[:, :-1])
    logits_nv = logits_bsv.flatten(0, 1).float()
    return torch.nn.functional.cross_entropy(logits_nv, batch[:, 1:].flatten()) + balancing
