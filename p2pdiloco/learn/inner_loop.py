"""The inner loops, which take training steps in micro-batches that fit the device's memory.

A step draws one batch, computes its gradient in one forward and backward pass for each micro-batch,
and updates the weights. The `Fit` holds the precision, the micro-batch size and whether to use
gradient checkpointing. It may have a token budget, which lets a pass take more rows if they are
short. A learner with several devices has one rank on each, and they share each batch.

`FittedLoop` adapts the `Fit` when memory runs out, `MicroBatchLoop` adds gradient accumulation, and
`InnerLoop` is the loop for text and chats. `InnerLoop` tests whether the model allows fused
kernels, packed rows and prefix trees.

Shapes: B sequences, S tokens.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property, partial
from importlib.util import find_spec
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import torch
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.data.shard_sizes import count_processed
from p2pdiloco.data.sharding.stream import DealtStream
from p2pdiloco.errors import StoreError, TooLittleMemoryError, install_command
from p2pdiloco.learn import branch_attention
from p2pdiloco.learn.cross_entropy import head_of
from p2pdiloco.learn.layout import Layout, tree_rules
from p2pdiloco.learn.local_model import LocalModel, StepResult
from p2pdiloco.learn.loss import Objective
from p2pdiloco.learn.offloading import Offloading
from p2pdiloco.learn.packing import WIDTH_MULTIPLE, Row, objection_to_packing, pack
from p2pdiloco.learn.pass_context import register_pass_context
from p2pdiloco.learn.shortcuts import (
    Kernels,
    Shortcuts,
    is_compiled,
    objection_to_branches,
    objection_to_trees,
)
from p2pdiloco.models.frozen_base.four_bit import kernel_warning
from p2pdiloco.models.frozen_base.frozen_ends import keep_embedding_on_host
from p2pdiloco.models.hardware.accelerators import forget_shapes, is_out_of_memory, traits_of
from p2pdiloco.models.loader import repeat_grouped_heads
from p2pdiloco.models.memory.fit import Fit, TokenBudget, product_type
from p2pdiloco.models.presets import has_adapter
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.protocol.blocks import Span
from p2pdiloco.spec import InnerSpec

DRAWS_MAX = 8
"""The most attempts to draw the same batch on all ranks. Their batches differ only if a shard
arrives or is removed between their draws."""

REGROWTH_STEPS_MIN = 32
"""The number of steps after which a fit that ran out of memory is first tried again. A failed
attempt costs up to one step, and doubles the wait."""
REGROWTH_STEPS_MAX = 4096
"""The longest wait, in steps, before a fit that ran out of memory is tried again."""

OVERHEAD_TOKENS = 4
"""The tokens of the short pass whose time is taken as the fixed cost of any pass."""
OVERHEAD_PASSES = 2
"""The number of times that the short pass is timed. The fastest time counts."""
TIMED_PREFIX_TOKENS_MAX = 128
"""The longest common prefix that is timed. The cost of a longer one is extrapolated, which keeps
the warm-up short."""

PACKED_TOKENS_MAX = 1024
"""The longest example that is packed on a GPU. A packed row needs a mask, with which attention
computes all its pairs. For longer ones, that costs more than the padding that it saves."""

FORGET_SHAPES_STEPS = 32
"""The interval at which a device that caches a graph for each shape frees those graphs. Compiling
them again takes a few steps."""


class Stream(Protocol):
    """A source of batches, such as `text.TextStream` or `data.sharding.stream.ShardStream`."""

    cursor: int

    def next_batch(self, batch_size: int) -> npt.NDArray[np.int64] | Sequence[Example]:
        """Returns examples, or int64 [B, S + 1] in which every token is a target."""


class FittedLoop(LocalModel):
    """An inner loop whose fit shrinks when memory runs out, and grows again."""

    model: PreTrainedModel
    fit: Fit

    def __init__(
        self,
        model: torch.nn.Module,
        spec: InnerSpec,
        fragments: Sequence[Fragment],
        device: torch.device | str,
        fit: Fit,
    ) -> None:
        super().__init__(model, spec, fragments, device, fit.precision)
        self.remarks: set[str] = set()
        """Sentences for the log that explain why steps are slower or take more memory than usual.
        """
        if warning := kernel_warning():
            self.remarks.add(warning)
        traits = traits_of(device)
        self._traits = traits
        product = product_type(fit.precision, traits)
        if product in traits.fuses_attention and product not in traits.fuses_grouped_attention:
            repeat_grouped_heads()
        self._offloading = Offloading(traits.pins_memory, self.remarks.add)
        self._adopt(fit)
        self._larger_fits: list[Fit] = []
        """The fits that have run out of memory, the latest last. `_regrow` returns to them in turn.
        """
        self._regrowth_steps = REGROWTH_STEPS_MIN
        self._steps_at_fit = 0
        self._has_grown = False
        """Whether the current fit comes from `_regrow`, so that its failure doubles the wait."""

    def _probe_kernels(self) -> Kernels:
        """Probes a language model's fused kernels, and adds a remark if they cannot be used."""
        with self._precision.autocast():
            kernels = Kernels(self.model)
        if kernels.objection:
            self.remarks.add(f"layers are not fused, so steps are slower: {kernels.objection}")
        return kernels

    def _can_share_prefixes(self) -> bool:
        """Returns whether the model takes prefix trees, and adds a remark if it does not.

        The ranks need not agree, because each lays out its own share of the batch.
        """
        objection = objection_to_trees(self.model)
        if objection:
            self.remarks.add(f"a common prefix is computed for each example: {objection}")
        return objection is None

    def _with_room[T](self, accumulate: Callable[[], T], num_examples: int) -> T:
        """Calls `accumulate`, and repeats it with smaller fits while memory runs out.

        The optimizer's moments must fit as well, so they are allocated here.
        """
        self._regrow()
        if self._traits.caches_shapes and self._steps_at_fit % FORGET_SHAPES_STEPS == 0:
            forget_shapes(self._device)
        while True:
            try:
                result = accumulate()
                self._optimizer.reserve()
                return result
            except (MemoryError, RuntimeError) as error:
                if not is_out_of_memory(error):
                    raise
            self._shrink(num_examples)

    def _shrink(self, num_examples: int) -> None:
        """Switches to the next smaller fit.

        Raises an error if there is no smaller fit, or if this rank cannot repeat the step.
        """
        self._optimizer.zero_grad()
        before = self.fit
        # The ranks of a sharded model take each pass together, so one of them cannot start again.
        if not self.parallelism.can_repeat and before.smaller():
            raise MemoryError(f"out of memory with micro-batches of {before.micro_batch_size}")
        # Halving a micro-batch size that exceeds the batch might leave the passes as they were.
        smaller = before.at_most(num_examples).smaller()
        self._adopt(smaller or before)
        if self.fit == before:
            raise TooLittleMemoryError(
                f"out of memory on {self._device} with one sequence at a time; close other "
                "programs, choose a lower --precision, or join from a larger machine"
            )
        self._larger_fits.append(before)
        if self._has_grown:
            self._regrowth_steps = min(2 * self._regrowth_steps, REGROWTH_STEPS_MAX)
        self._steps_at_fit = 0
        self._has_grown = False

    def _regrow(self) -> None:
        """Undoes the last `_shrink` after a while, since another program may have freed its memory.

        A rank with a whole copy of the model decides for itself, as its passes need no other rank.
        A sharded model never shrinks.
        """
        self._steps_at_fit += 1
        if self._larger_fits and self._steps_at_fit >= self._regrowth_steps:
            larger = self._larger_fits.pop()
            if self.fit.gradient_checkpointing and not larger.gradient_checkpointing:
                self.model.activation_checkpointing_disable()
            self.fit = larger
            self._steps_at_fit = 0
            self._has_grown = True

    def _adopt(self, fit: Fit) -> None:
        """Switches to this fit, but leaves out gradient checkpointing if the model lacks it."""
        if fit.gradient_checkpointing and self.model.supports_gradient_checkpointing:
            if fit.offloads_activations:
                self._offloading.enable(self.model)
            else:
                self.model.activation_checkpointing_enable()
            self.fit = fit
        else:
            self.fit = replace(fit, gradient_checkpointing=False)


class MicroBatchLoop[E](FittedLoop):
    """An inner loop with gradient accumulation. A subclass supplies the examples and their loss.

    The loop never waits for peers, and knows nothing of the network.
    """

    _dealt: DealtStream[Any] | None = None
    """The subclass's stream, if it reads the blocks of data that the node assigns to this learner.
    """
    _processed_tokens = 0
    """All tokens of the last batch, if the subclass counts them."""

    def _next_examples(self, batch_size: int) -> Sequence[E]:
        """Returns the next batch, in the order in which it is cut into micro-batches."""
        raise NotImplementedError

    def _loss(self, examples: Sequence[E]) -> torch.Tensor:
        """Returns the examples' mean loss."""
        raise NotImplementedError

    def _num_targets(self, examples: Sequence[E]) -> int:
        raise NotImplementedError

    def _weight(self, examples: Sequence[E]) -> int:
        """Returns the number of terms of which `_loss` is the mean."""
        return self._num_targets(examples)

    def step(self) -> StepResult:
        """Takes one optimizer update, which counts as `_batch_factor` inner steps.

        If the gradient is not finite, the update is skipped and counts no tokens.
        """
        examples = self._draw()
        self._begin_step()
        if self.parallelism.is_alone:
            # No other rank uses the gradient, so the clipping can be repeated too.
            accumulate_and_clip = partial(self._accumulate_and_clip, examples)
            loss, is_finite = self._with_room(accumulate_and_clip, len(examples))
        else:
            own_loss = self._with_room(partial(self._accumulate, examples), len(examples))
            loss = self.parallelism.combine(self._parameters.values(), own_loss)
            is_finite = self._clip()
        tokens = self._update(self._num_targets(examples)) if is_finite else 0
        blocks = self._dealt.begun if self._dealt else ()
        processed_tokens = self._processed_tokens if tokens else 0
        norm = self._gradient_norm * self._batch_factor**0.5
        return StepResult(loss, tokens, self._batch_factor, blocks, processed_tokens, norm)

    def deal(self, spans: Sequence[Span]) -> None:
        if self._dealt:
            self._dealt.deal(spans)

    def _draw(self) -> Sequence[E]:
        """Returns the next batch, which is the same on every rank."""
        start = self.cursor
        for _ in range(DRAWS_MAX):
            examples = self._next_examples(self._batch_factor * self._spec.step_examples)
            if self.parallelism.all_have(self.cursor):
                return examples
            self.cursor = start
        raise StoreError(f"the ranks drew different batches {DRAWS_MAX} times in a row")

    def _passes(self, examples: Sequence[E]) -> Iterator[tuple[Sequence[E], float]]:
        """Yields this rank's micro-batches, each with a factor for its loss."""
        for each in self.parallelism.micro_batches(examples, self.fit.micro_batch_size):
            self._offloading.begin_pass(is_offloaded=True)
            yield each

    def _accumulate(self, examples: Sequence[E]) -> float:
        """Accumulates the gradient of this rank's micro-batches, and returns their loss.

        Each micro-batch counts by its weight, so the gradient does not depend on how the batch is
        split.
        """
        weight = self._weight(examples)
        losses = []
        for part, factor in self._passes(examples):
            with self._precision.autocast():
                loss = self._loss(part) * (factor * self._weight(part) / weight)
            self._precision.backward(loss)
            losses.append(loss.detach())
        return sum(torch.stack(losses).tolist()) if losses else 0.0

    def _accumulate_and_clip(self, examples: Sequence[E]) -> tuple[float, bool]:
        """Computes the clipped gradient. Returns the loss, and whether the gradient is finite."""
        loss = self._accumulate(examples)
        is_finite = self._clip()
        return loss, is_finite


class InnerLoop(MicroBatchLoop[Row]):
    """The inner loop for text and chats.

    Examples share a row and their common prefix, if the model can keep them apart. The unit that
    the base class calls an example is here a `Row`, which holds one or more. Without a `fit`, the
    loop starts with whole batches, in float32.
    """

    shortcuts = Shortcuts()
    """A comparison with the plain path may replace this before the first step."""

    def __init__(
        self,
        model: torch.nn.Module,
        stream: Stream,
        spec: InnerSpec,
        fragments: Sequence[Fragment],
        device: torch.device | str = "cpu",
        *,
        fit: Fit | None = None,
        objective: Objective | None = None,
    ) -> None:
        fit = fit or Fit("float32", spec.batch_size)
        super().__init__(model, spec, fragments, device, fit)
        if fit.precision == "4bit" and not self._traits.shares_host_memory:
            keep_embedding_on_host(self.model)
        self._objective = objective or Objective(self.model, takes_trees=True)
        self._planned = fit
        """The initial fit. All ranks pack their rows by it, so they pack alike even if a rank has
        shrunk its fit since."""
        self._layers = [m for m in model.modules() if hasattr(m, "gradient_checkpointing")]
        has_delta_rule = any(type(m).__name__.endswith("GatedDeltaNet") for m in model.modules())
        if has_delta_rule and self._traits.speeds_up_linear_attention and not find_spec("fla"):
            self.remarks.add(
                "this model's linear attention runs as a slow loop; to speed it up, make sure that "
                "gcc or clang is installed, and run: " + install_command("flash-linear-attention")
            )
        self.stream = stream
        self._dealt = stream if isinstance(stream, DealtStream) else None
        register_pass_context(self.model, self._forward_context)

    @property
    def cursor(self) -> int:
        return self.stream.cursor

    @cursor.setter
    def cursor(self, value: int) -> None:
        self.stream.cursor = value

    def tune_kernels(self, clock: Callable[[], float]) -> None:
        """Measures which form of attention is the fastest here. `clock` returns seconds."""
        self._kernels.tune(self._precision.dtype, clock)

    def measure_overhead_s(self, clock: Callable[[], float], prefix_tokens: int = 0) -> float:
        """Measures the fixed cost of a pass in seconds, which a larger batch would save.

        That cost is launching kernels, reading or dequantizing the weights, and computing the
        `prefix_tokens` that examples have in common. The weights, the moments and the stream stay
        as they are.
        """
        pass_tokens = max((each.num_tokens for each in self._budgets if each), default=0)
        has_room_for_tree = self.fit.micro_batch_size > 1 or prefix_tokens < pass_tokens
        shares_prefix = bool(prefix_tokens and has_room_for_tree and self._layout.trees)
        takes_more_rows = pass_tokens and (shares_prefix or self._traits.kind != "cpu")
        # If each example takes a pass of its own anyway, a larger batch saves nothing.
        if self.fit.micro_batch_size == 1 and not takes_more_rows:
            return 0.0
        shared_tokens = prefix_tokens if shares_prefix else 0
        timed_tokens = min(shared_tokens, TIMED_PREFIX_TOKENS_MAX)
        timed_s = self._shortest_pass_s(OVERHEAD_TOKENS + timed_tokens, clock)
        if timed_tokens == shared_tokens:
            return timed_s
        empty_s = self._shortest_pass_s(OVERHEAD_TOKENS, clock)
        return empty_s + max(0.0, timed_s - empty_s) * shared_tokens / timed_tokens

    def _shortest_pass_s(self, num_tokens: int, clock: Callable[[], float]) -> float:
        """Returns the fastest time of several passes over an example with `num_tokens` inputs.

        The example always has `OVERHEAD_TOKENS` targets, so the cost of the head stays the same.
        """
        is_target = np.arange(num_tokens + 1) > num_tokens - OVERHEAD_TOKENS
        sequence = Example(np.ones(num_tokens + 1, np.int64), is_target)
        example = Example.joined([sequence] * self._objective.num_sequences)
        times_s = []
        for _ in range(OVERHEAD_PASSES):
            started = clock()
            self._accumulate([[example]])
            times_s.append(clock() - started)
            self._optimizer.zero_grad()
        return min(times_s)

    def _next_examples(self, batch_size: int) -> Sequence[Row]:
        examples = as_examples(self.stream.next_batch(batch_size))
        self._processed_tokens = count_processed(examples, self._objective.num_sequences)
        # The layout merges the sequences of a chat into a tree again, as far as memory allows.
        sequences = [sequence for example in examples for sequence in example.sequences()]
        # Neighbours of similar length need the least padding.
        longest_first = sorted(sequences, key=lambda sequence: -len(sequence.tokens))
        return [[sequence] for sequence in longest_first]

    def _draw(self) -> Sequence[Row]:
        """Returns the next batch, packed into fewer rows if the objective and model allow it."""
        rows = super()._draw()
        if not (self._objective.packs_rows and self.shortcuts.packing):
            return rows
        # The rows are sorted longest first, so each count below marks where a group of them ends.
        widths = list(map(self._layout.width, rows))
        is_gpu = self._traits.kind != "cpu"
        num_unpacked = sum(is_gpu and width > PACKED_TOKENS_MAX for width in widths)
        packed = list(rows[:num_unpacked])
        examples = [example for (example,) in rows[num_unpacked:]]
        budget = self._planned.budget
        # A packed row is as wide as its group's longest example. Those that exceed the budget are
        # therefore packed apart, so that the rows of the others stay within it.
        num_long = sum(not budget.num_rows(each) for each in widths[num_unpacked:]) if budget else 0
        for group in (examples[:num_long], examples[num_long:]):
            if group:
                packed += pack(group)
        # `_packs` comes last, so that the model is probed only if packing would save a row.
        return packed if len(packed) < len(rows) and self._packs else rows

    def _accumulate(self, examples: Sequence[Row]) -> float:
        with self._shortcuts_applied():
            return super()._accumulate(examples)

    @contextmanager
    def _forward_context(self) -> Iterator[None]:
        """Makes the forward passes within the block compute as those of a step.

        A model without an adapter keeps its weights in float32, and is evaluated in that type on
        every machine, so that its losses can be compared.
        """
        autocast = self._precision.autocast() if has_adapter(self.model) else nullcontext()
        with self._shortcuts_applied(), autocast:
            yield

    @contextmanager
    def _shortcuts_applied(self) -> Iterator[None]:
        kernels = self._kernels.applied() if self.shortcuts.kernels else nullcontext()
        branches = branch_attention.applied(self.model) if self._takes_branches else nullcontext()
        with kernels, branches:
            yield

    def _passes(self, examples: Sequence[Row]) -> Iterator[tuple[Sequence[Row], float]]:
        """Yields this rank's passes, as the layout plans them.

        If the fit has a token budget, only the passes that exceed it use gradient checkpointing.
        Likewise, only those that exceed its `resident_budget` offload their activations to RAM.
        """
        has_budget = any(self._budgets)
        # With a budget, the rank gets all its rows at once, and the layout cuts them into passes.
        size = len(examples) if has_budget else self.fit.micro_batch_size
        resident_budget = self.fit.resident_budget
        for rows, factor in self.parallelism.micro_batches(examples, size, self._layout.width):
            for planned in self._layout.passes(rows, *self._budgets, resident_budget):
                self._offloading.begin_pass(planned.is_offloaded or resident_budget is None)
                if has_budget and self.fit.gradient_checkpointing:
                    for layer in self._layers:
                        vars(layer)["gradient_checkpointing"] = planned.is_beyond_budget
                yield planned.rows, factor

    @property
    def _budgets(self) -> tuple[TokenBudget | None, TokenBudget | None]:
        """The token budgets of a plain pass and of a checkpointed one."""
        fit = self.fit
        return fit.budget, fit.checkpointed_budget if fit.gradient_checkpointing else None

    @property
    def _layout(self) -> Layout:
        """The planner of passes, which may form prefix trees if the model takes them."""
        width_multiple = WIDTH_MULTIPLE if self._traits.caches_shapes else 1
        if not self._takes_trees:
            return Layout(width_multiple)
        skips_masked_pairs = self.shortcuts.kernels and self._kernels.skips_masked_pairs
        rules = tree_rules(
            self.model, self._objective.num_sequences, skips_masked_pairs, self._takes_branches
        )
        return Layout(width_multiple, rules)

    @cached_property
    def _kernels(self) -> Kernels:
        """The fused kernels. They are probed on first use, which all ranks reach together."""
        return self._probe_kernels()

    @cached_property
    def _takes_trees(self) -> bool:
        is_known = isinstance(self.model, PreTrainedModel)
        is_wanted = self.shortcuts.trees and self._objective.takes_trees
        return is_known and is_wanted and self._can_share_prefixes()

    @property
    def _takes_branches(self) -> bool:
        """Whether attention computes a tree branch by branch, without its mask.

        Compiled layers keep the mask, because they would be compiled anew for each tree.
        """
        is_wanted = self.shortcuts.branch_attention and not is_compiled(self.model)
        return is_wanted and self._can_attend_by_branch

    @cached_property
    def _can_attend_by_branch(self) -> bool:
        if not (self._takes_trees and branch_attention.is_supported(self.model)):
            return False
        with self._precision.autocast():
            objection = objection_to_branches(self.model)
        if objection:
            self.remarks.add(f"attention needs a mask for a common prefix: {objection}")
        return objection is None

    @cached_property
    def _packs(self) -> bool:
        """Whether the model takes packed rows on every rank.

        The ranks must agree, because they divide the rows among themselves.
        """
        objection = objection_to_packing(self.model)
        if not self.parallelism.all_have(int(objection is None)):
            objection = objection or "another device cannot pack them"
        if objection:
            self.remarks.add(f"examples are padded instead of packed: {objection}")
        return objection is None

    def _loss(self, examples: Sequence[Row]) -> torch.Tensor:
        if head_of(self.model) is None:
            self.remarks.add("this architecture's logits are computed whole, which takes memory")
        return self._objective.loss(examples)

    def _weight(self, examples: Sequence[Row]) -> int:
        return sum(self._objective.weight(example) for row in examples for example in row)

    def _num_targets(self, examples: Sequence[Row]) -> int:
        return sum(example.num_targets for row in examples for example in row)


def as_examples(batch: npt.NDArray[np.int64] | Sequence[Example]) -> Sequence[Example]:
    """Returns a batch as examples. In an array, each row is one whose tokens are all targets."""
    if isinstance(batch, np.ndarray):
        return [Example(row, np.ones(len(row), np.bool_)) for row in batch]
    return batch
