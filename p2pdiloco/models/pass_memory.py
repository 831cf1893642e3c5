"""Measures the memory of a language model's passes, whatever its architecture.

The run's owner measures a micro-batch's forward and backward pass once, and the result goes into
the spec, from which each node plans its micro-batches. It covers the activations that are kept for
the backward pass, and the peak, which includes the temporary tensors.

`dry_run.py` counts the memory of tensors without computing large ones. Dry runs of three shapes
give a fixed cost, a cost for each token, and a cost for each pair of tokens in a row. Each dry run
takes one layer of every kind forward and backward, which shows the peak both with and without
gradient checkpointing. `fit.py` adds the memory of the loss.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from p2pdiloco.models.experts import mixture_names
from p2pdiloco.models.memory.dry_run import DryRun, mapped, tensors_in, untouched_like
from p2pdiloco.models.memory.fit import HALF_BASE_SHARE
from p2pdiloco.models.probes import PROBE_TOKENS, is_recurrent
from p2pdiloco.spec.genesis import Cost, PassMemory

LENGTH_MAX = 4096
"""The longest row that is measured. Longer ones are extrapolated, since recurrent layers loop over
the tokens."""
NUM_ROWS = 2

Shape = tuple[int, int]
"""The number of rows, and the number of tokens in each."""


def measure_passes(model: PreTrainedModel, length: int, packs: bool) -> tuple[PassMemory, ...]:
    """Returns the memory costs of rows of up to `length` tokens, for each precision and attention.

    The model must be in float32 on the CPU. If the task `packs` rows, attention needs masks.
    Recurrent layers rule out packing, and may pad a row to whole chunks.
    """
    pads = is_recurrent(model)
    length = max(2, min(length, LENGTH_MAX))
    # `_fitted` relies on this order. A fourth shape of short rows shows a recurrent model's
    # padding.
    shapes = [(1, length), (NUM_ROWS, length), (NUM_ROWS, length // 2)]
    if pads:
        shapes.append((NUM_ROWS, min(length, PROBE_TOKENS)))
    probe = _Probe(model, packs and not pads)
    passes = []
    for is_half, is_fused in product((False, True), repeat=2):
        # The probe of a faulty GPU turns fused attention off in this whole process.
        backends = [SDPBackend.FLASH_ATTENTION, SDPBackend.MATH] if is_fused else [SDPBackend.MATH]
        with _in_bf16(model) if is_half else nullcontext(), sdpa_kernel(backends):
            measured = [probe.measure(*shape) for shape in shapes]
        costs = {name: _fitted(shapes, [each[name] for each in measured]) for name in measured[0]}
        padding = _padding_tokens(costs["kept"], measured[-1]["kept"]) if pads else 0
        passes.append(
            PassMemory(is_half=is_half, is_fused=is_fused, padding_tokens=padding, **costs)
        )
    return tuple(passes)


def bytes_per_token(passes: Sequence[PassMemory], length: int) -> dict[str, int]:
    """Returns the per-token keys of a `Footprint`, by which an RL run plans its memory.

    The values cover the largest of the passes. They leave out the logits, as RL has its own loss.
    """

    def covering(cost: Callable[[PassMemory], Cost]) -> int:
        row_bytes = []
        for memory in passes:
            share_of_float32 = HALF_BASE_SHARE if memory.is_half else 1
            row_bytes.append(cost(memory).of(length, length) / share_of_float32)
        return max(1, round(max(row_bytes) / length))

    return {
        "activation_bytes_per_token": covering(lambda each: each.peak),
        "checkpointed_bytes_per_token": covering(lambda each: each.checkpointed_peak),
    }


def _padding_tokens(kept: Cost, short_rows_bytes: int) -> int:
    """Returns how many tokens a short row costs beyond its own, given what such rows keep."""
    row_bytes = max(0, short_rows_bytes - kept.fixed) // NUM_ROWS
    padded_length = row_bytes // max(1, kept.per_token)
    return max(0, padded_length - PROBE_TOKENS)


def _fitted(shapes: Sequence[Shape], num_bytes: Sequence[int]) -> Cost:
    """Solves for the fixed cost, the cost per token and the cost per pair.

    The model is bytes = fixed + rows * length * (per_token + per_pair * length). The first three
    `shapes` must be one long row, several long rows, and as many rows of a shorter length.
    No cost is negative, and together they reproduce the measurement of the longest rows.
    """
    num_rows, long_length = shapes[1]
    _, short_length = shapes[2]
    one_row_bytes, long_rows_bytes, short_rows_bytes = num_bytes[:3]
    bytes_per_row = (long_rows_bytes - one_row_bytes) // (num_rows - 1)
    fixed = max(0, min(long_rows_bytes, one_row_bytes - bytes_per_row))
    per_long_token = (long_rows_bytes - fixed) / num_rows / long_length
    per_short_token = (short_rows_bytes - fixed) / num_rows / short_length
    slope = (per_long_token - per_short_token) / (long_length - short_length)
    per_pair = int(max(0, min(slope, per_long_token / long_length)))
    per_token = round(per_long_token - per_pair * long_length)
    return Cost(fixed=fixed, per_token=per_token, per_pair=per_pair)


@dataclass(frozen=True, slots=True)
class _Layer:
    """The measurement of one kind of layer."""

    kept_bytes: int
    peak_bytes: int
    outputs: Any
    """Stand-ins for the layer's outputs, which have their shapes but take no memory."""


class _ReachedHead(Exception):
    """Ends a dry run when the model calls its head."""


class _Probe:
    """Runs a model as if it were checkpointed, and adds up what its layers would otherwise keep."""

    def __init__(self, model: PreTrainedModel, packs: bool) -> None:
        self._model = model
        self._packs = packs
        self._run = DryRun()
        self._kinds = {layer: _kind_of(layer) for layer in _layers_of(model)}
        uncached = mixture_names(model)
        self._cast_bytes = 2 * sum(
            weight.numel()
            for name, weight in model.named_parameters()
            if weight.requires_grad and name not in uncached
        )
        """The 16-bit copies of the trained weights that autocast keeps, without routers and
        experts."""

    def measure(self, num_rows: int, length: int) -> dict[str, int]:
        """Returns the bytes for each cost of a `PassMemory`.

        Each layer's `forward` is replaced by `call`, which measures only the first layer of each
        kind, and returns zeros. `held` is what a checkpointed pass holds at that layer, and `kept`
        adds up what the earlier layers would keep without checkpointing. The run ends at the head.
        """
        self._run = DryRun(self._run)
        model = self._model
        run = self._run
        known: dict[str, _Layer] = {}
        inputs: list[object] = []
        kept = peak = checkpointed_peak = at_head = 0

        def call(layer: torch.nn.Module, *args: Any, **options: Any) -> Any:
            nonlocal kept, peak, checkpointed_peak
            # Checkpointing keeps each layer's inputs alive, so they must stay counted.
            inputs.append((args, options))
            held = run.used_bytes
            kind = self._kinds[layer]
            if kind not in known:
                known[kind] = self._measure_layer(layer, args, options)
            checkpointed_peak = max(checkpointed_peak, held + known[kind].peak_bytes)
            peak = max(peak, kept + held + known[kind].peak_bytes)
            kept += known[kind].kept_bytes
            return mapped(lambda each: _leaf(each.new_zeros(each.shape)), known[kind].outputs)

        def stop(*_: object) -> NoReturn:
            nonlocal at_head
            at_head = run.used_bytes
            raise _ReachedHead

        batch = {"input_ids": torch.ones(num_rows, length, dtype=torch.long)}
        if self._packs:
            # The last position is 0 again, so that the rows look packed and attention gets a mask.
            batch["position_ids"] = (torch.arange(length) % max(1, length - 1)).repeat(num_rows, 1)
        with ExitStack() as undo, suppress(_ReachedHead), torch.random.fork_rng(devices=[]), run:
            undo.callback(inputs.clear)
            undo.enter_context(model.get_output_embeddings().register_forward_pre_hook(stop))
            for layer in self._kinds:
                layer.forward = partial(call, layer)
                undo.callback(delattr, layer, "forward")
            model(**batch, use_cache=False)
            raise ValueError("the model does not call its head")
        kept += at_head
        peak = max(peak, kept)
        checkpointed_peak = max(checkpointed_peak, at_head)
        if not model.supports_gradient_checkpointing:
            at_head = kept
            checkpointed_peak = peak
        elif torch.is_autocast_enabled("cpu"):  # it keeps its copies until the forward pass ends
            at_head += self._cast_bytes
        return {
            "kept": kept,
            "peak": peak,
            "checkpointed_kept": at_head,
            "checkpointed_peak": checkpointed_peak,
        }

    def _measure_layer(self, layer: torch.nn.Module, args: Any, options: dict[str, Any]) -> _Layer:
        """Runs one layer forward and backward, and measures its kept and peak memory."""
        run = self._run
        before = run.used_bytes
        run.peak_bytes = before
        # Only the first argument, the hidden states, needs a gradient.
        first = mapped(_leaf, args[:1])
        outputs = type(layer).forward(layer, *first, *args[1:], **options)
        output = tensors_in(outputs)[0]
        outputs = mapped(lambda each: each.new_zeros(()).expand(each.shape), outputs)
        kept = run.used_bytes - before - output.nbytes
        sources = [each for each in (*tensors_in(first), *layer.parameters()) if each.requires_grad]
        if sources:
            with torch.autocast("cpu", enabled=False):
                torch.autograd.grad(output, sources, torch.zeros_like(output), allow_unused=True)
        return _Layer(kept, run.peak_bytes - before, outputs)


def _leaf(tensor: Tensor) -> Tensor:
    """Returns the tensor without its history, as a leaf that takes a gradient if its type can."""
    return tensor.detach().requires_grad_(tensor.is_floating_point())


def _layers_of(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    for child in module.children():
        if isinstance(child, GradientCheckpointingLayer):
            yield child
        else:
            yield from _layers_of(child)


def _kind_of(layer: torch.nn.Module) -> str:
    """Returns a key shared by layers that differ only in numbers, such as weights or index."""
    shapes = [(name, each.shape, each.requires_grad) for name, each in layer.named_parameters()]
    values = (value for module in layer.modules() for value in vars(module).values())
    return repr((shapes, [value for value in values if isinstance(value, str | bool | None)]))


@contextmanager
def _in_bf16(model: PreTrainedModel) -> Iterator[None]:
    """Makes the model compute as in a 16-bit learner, with zeros for its frozen weights."""
    with ExitStack() as undo, torch.autocast("cpu", torch.bfloat16, cache_enabled=False):

        def change(owner: object, name: str, value: object) -> None:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

        for weight in model.parameters():
            if weight.is_floating_point() and not weight.requires_grad:
                like = torch.empty(weight.shape, dtype=torch.bfloat16, device="meta")
                change(weight, "data", untouched_like(like))
        for module in model.modules():
            if hasattr(module, "cast_input_dtype_enabled"):
                change(module, "cast_input_dtype_enabled", False)
        yield
