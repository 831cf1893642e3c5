"""Takes the check's test step, which shows that the model trains, and how fast.

The step is short whatever the data is: it begins with one example, and long examples are cut. Its
time is then scaled to the run's batch and to the lengths of the data. Whether the longest example
fits is not tried here; `own_machine.py` estimates that.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.errors import NotFiniteError
from p2pdiloco.learn.cross_entropy import head_of
from p2pdiloco.learn.inner_loop import InnerLoop, Stream, as_examples
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.learn.shortcuts import objection_to_trees
from p2pdiloco.models.hardware.accelerators import activate
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.planning.adaptive import STEP_MIN_S
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.text import TextTask
from p2pdiloco_daemon.owner.preflight.report import StepFacts
from p2pdiloco_daemon.training.learner.answers import time_token

CHECK_NODE = "check"
"""The node key of the test step, which seeds the order of its examples."""
FIRST_IMAGES = 8
"""The images of the first update. A single image would skip batch normalization."""
CPU_TOKENS = 256
GPU_TOKENS = 2048
"""The tokens to which a sequence is cut. Beyond them, the time per token hardly falls any more."""
TIMED_S = 2.0
"""The time for all timed updates. While some is left, a larger update refines the estimate."""
SAMPLED_EXAMPLES = 512
"""The mean of this many examples is within about 5 % of the data's, even if lengths vary widely."""

Clock = Callable[[], float]


class BatchTime(NamedTuple):
    """The time of an update on the spec's batch, and the part of it that any batch costs."""

    step_s: float
    overhead_s: float


@dataclass(frozen=True, slots=True)
class FirstStep:
    """What the test step has shown."""

    facts: StepFacts
    warm_up_s: float
    """The time from the loaded model to the start of the first update."""
    token_s: float
    """The time in which each sample answer grows by one token."""


def take_first_step(
    spec: RunSpec,
    files: RunFiles,
    model: PreTrainedModel,
    device: str,
    fit: Fit,
    *,
    has_data: bool,
    num_threads: int | None,
) -> FirstStep:
    """Trains the model for a moment. Raises NotFiniteError if its gradient is not finite.

    `num_threads` is None on a GPU. Without data, as in RL, dummy tokens take its place.
    """
    began_at = time.perf_counter()
    activate(device)
    unit = 1 if spec.traits.has_sequences else min(spec.inner.batch_size, FIRST_IMAGES)
    inner = spec.inner.model_copy(update={"batch_size": unit, "batch_divisor": 1})
    task = open_task(spec.model_copy(update={"inner": inner}), files)
    trainer: LocalModel
    if has_data:
        trainer = task.trainer(model, CHECK_NODE, device, fit)
    else:
        stream = _CountingStream(spec.data.sequence_length)
        trainer = InnerLoop(model, stream, inner, fragments_of(spec), device, fit=fit)
    with _computing_with(num_threads) as clock:
        overhead_s = 0.0
        short = None
        if isinstance(trainer, InnerLoop):
            head_of(model)  # Its first call runs a pass, which must not be timed with the update.
            trainer.tune_kernels(clock)
            if spec.inner.critical_steps:  # Members choose their batch by the overhead.
                prefix_tokens = task.prefix_tokens() if has_data else 0
                overhead_s = trainer.measure_overhead_s(clock, prefix_tokens)
            if has_data and isinstance(task, TextTask):
                length = CPU_TOKENS if num_threads else GPU_TOKENS
                short = ShortStream(task, model, length, has_overhead=overhead_s > 0)
                trainer.stream = short
        warm_up_s = time.perf_counter() - began_at
        updates = Updates(trainer, unit, short, clock)
        loss, batch = updates.test_and_time(spec.inner.batch_size, overhead_s)
        token_s = time_token(model, clock) if short and spec.traits.has_held_out else 0.0
    facts = StepFacts(
        loss=loss,
        step_s=batch.step_s,
        overhead_s=batch.overhead_s,
        device=device,
        precision=fit.precision,
        num_threads=num_threads,
    )
    return FirstStep(facts, warm_up_s, token_s)


class ShortStream:
    """Supplies a task's examples cut to `length` tokens, and tells what they cost uncut.

    The unit of cost is one token's multiplications, one for each weight. Its attention adds about
    `width` multiplications for each layer and each token of its sequence.

    The examples may share a prefix, such as a system message, which an update computes only once.
    With `has_overhead`, its time is part of the measured overhead. The prefix is then kept in
    addition to the `length` tokens, and costs nothing here.
    """

    def __init__(
        self, task: TextTask, model: PreTrainedModel, length: int, *, has_overhead: bool
    ) -> None:
        self._spec = task.spec
        self._length = length
        prefix = task.prefix_tokens() if has_overhead else 0
        self._prefix = 0 if prefix and objection_to_trees(model) else prefix
        sizes = config_sizes(task.spec)
        self._attention_share: float = sizes.num_layers * sizes.width / model.num_parameters()
        sample = task.batches(CHECK_NODE)
        self._usual_cost = fmean(self._cost(*_drawn(sample, 1)) for _ in range(SAMPLED_EXAMPLES))
        self._stream = task.batches(CHECK_NODE)
        self.cursor = 0
        self.last_worth = 0.0
        """The number of the data's usual examples that cost as much as the last batch."""

    def next_batch(self, batch_size: int) -> Sequence[Example]:
        examples = [self._cut(example) for example in _drawn(self._stream, batch_size)]
        self.last_worth = sum(map(self._cost, examples)) / self._usual_cost
        return examples

    def _cost(self, example: Example) -> float:
        num_tokens = len(example.tokens)
        depth = min(num_tokens, self._spec.data.sequence_length)  # A tree has more tokens.
        return max(1, num_tokens - self._prefix) * (1 + self._attention_share * depth)

    def _cut(self, example: Example) -> Example:
        """Keeps the common prefix, and the tokens around the first target."""
        traits = self._spec.traits
        is_short = len(example.tokens) <= self._prefix + self._length
        if is_short or traits.takes_pictures:  # A picture needs all its tokens.
            return example
        sequences = example.sequences(traits.num_sequences)[: traits.num_sequences]
        first_target = min(int(each.is_target.argmax()) for each in sequences)
        latest_start = min(len(each.tokens) for each in sequences) - self._length
        start = max(self._prefix, min(first_target - self._length // 2, latest_start))
        kept = np.r_[: self._prefix, start : start + self._length]
        parts = []
        for each in sequences:
            positions = kept[kept < len(each.tokens)]
            parts.append(Example(each.tokens[positions], each.is_target[positions]))
        return Example.joined(parts)


@dataclass(frozen=True, slots=True)
class Updates:
    """Takes the updates of a trainer whose inner step has `unit` examples."""

    trainer: LocalModel
    unit: int
    stream: ShortStream | None
    """The trainer's stream, if its examples differ in their cost."""
    clock: Clock

    def test_and_time(self, batch_size: int, overhead_s: float) -> tuple[float, BatchTime]:
        """Returns the loss of the first update, and the time of one on `batch_size` examples.

        The first update is not timed, since it also allocates the memory that later ones reuse.
        While `TIMED_S` has room for a larger update than the second, up to that batch, it is taken
        and timed instead.
        """
        loss, _ = self._update(1)
        _, taken_s = self._update(1)
        left_s = TIMED_S - taken_s
        num_steps = 1
        while True:
            affordable = min(batch_size // self.unit, int(num_steps * left_s / taken_s))
            if affordable <= num_steps:
                break
            num_steps = affordable
            _, taken_s = self._update(num_steps)
            left_s -= taken_s
        num_timed_examples = self.stream.last_worth if self.stream else num_steps * self.unit
        overhead_s = min(overhead_s, taken_s)
        step_s = overhead_s + (taken_s - overhead_s) * batch_size / num_timed_examples
        return loss, BatchTime(step_s, overhead_s)

    def _update(self, num_steps: int) -> tuple[float, float]:
        """Returns the loss and the time of an update that leaves the weights as they are.

        An update whose gradient is not finite is repeated while the loss scale can be lowered.
        """
        self.trainer.steer(rate_factor=0.0, batch_factor=num_steps)
        while True:
            may_overflow = self.trainer.loss_scale > 1
            started = self.clock()
            result = self.trainer.step()
            if result.tokens:  # A skipped update counts no tokens.
                # A coarse clock may not have moved.
                return result.loss, max(STEP_MIN_S, self.clock() - started)
            if not may_overflow:
                raise NotFiniteError(
                    f"the first step's gradient is not finite (loss {result.loss:.3g})"
                )


class _CountingStream:
    """Supplies dummy tokens in place of data that the owner lacks: rollouts, or members' data."""

    cursor = 0

    def __init__(self, length: int) -> None:
        # The low ids suit even a tiny vocabulary.
        self._tokens = np.arange(min(length, CPU_TOKENS), dtype=np.int64) % 32

    def next_batch(self, batch_size: int) -> np.ndarray:
        return np.tile(self._tokens, (batch_size, 1))


def _drawn(stream: Stream, count: int) -> Sequence[Example]:
    return as_examples(stream.next_batch(count))


@contextmanager
def _computing_with(num_threads: int | None) -> Iterator[Clock]:
    """Uses this many CPU threads in the block, or None for a GPU, and yields the clock for that.

    One thread is timed by its CPU time, which a passing load from other programs does not sway.
    """
    before = torch.get_num_threads()
    torch.set_num_threads(num_threads or before)
    try:
        yield time.process_time if num_threads == 1 else time.perf_counter
    finally:
        torch.set_num_threads(before)
