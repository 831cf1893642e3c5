"""Computes the layers of a model with an adapter in fewer operations, for training.

LoRA layers take half as many operations as peft's, and their tensors stay as they are. Frozen RMS
norms keep only their input. Rotary embeddings take three operations each way, where transformers
takes 13. Each architecture has its own code for norms and rotations, so those are recognized by
what they compute. `shortcuts.py` tests the replacements, and applies them.

Shapes: N tokens, I inputs, O outputs of one projection, R the ranks of a group together. In a norm,
H values are normalized together. In a rotation, there are B rows, H heads, S tokens, and D values
in a head.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.hardware.accelerators import traits_of

Forward = Callable[..., Tensor]

_LORA_TYPES = ("peft.tuners.lora.layer.Linear", "peft.tuners.lora.bnb.Linear4bit")

_NORM_OFFSETS = (0, 1)
"""The numbers that an architecture may add to a norm's weight: Llama adds 0, and Gemma adds 1."""
_NORM_EPSILONS = 8
"""The tolerance between our norm and the layer's own, in epsilons of their type."""

ROTATION_FUNCTION = "apply_rotary_pos_emb"

Rotation = Callable[..., tuple[Tensor, Tensor]]


def find_groups(model: PreTrainedModel, run_pass: Callable[[], object]) -> list[LoraGroup]:
    """Groups the sibling layers that get the same input tensor while `run_pass` runs the model.

    The layers' names would not show that, because some architectures scale one projection's input.
    """
    inputs: dict[str, list[Tensor]] = {}

    def record_input(name: str, _layer: object, arguments: tuple[Tensor, ...]) -> None:
        inputs.setdefault(name, []).append(arguments[0])

    head = model.get_output_embeddings()
    with ExitStack() as hooks:
        for name, layer in model.named_modules():
            if layer is not head and _is_fusable(layer):
                hooks.enter_context(layer.register_forward_pre_hook(partial(record_input, name)))
        # A checkpointed layer runs again in the backward pass, which is no second call.
        with model.register_forward_hook(lambda *_: hooks.close()):
            run_pass()
    sharing: dict[tuple[str, Tensor], list[torch.nn.Module]] = {}
    for name, (first_input, *later_inputs) in inputs.items():
        if not later_inputs:  # a layer that is called more than once joins no group
            parent = name.rpartition(".")[0]
            siblings = sharing.setdefault((parent, first_input), [])
            siblings.append(model.get_submodule(name))
    return [LoraGroup(layers, shared.dtype) for (_, shared), layers in sharing.items()]


class LoraGroup:
    """LoRA layers that share an input, such as the projections of queries, keys and values.

    The first one that is called computes the outputs of all. Their A matrices make one product, all
    their matrices are cast at once, and every sum is part of a product.
    """

    def __init__(self, layers: Sequence[Any], input_type: torch.dtype) -> None:
        self.input_type = input_type
        self._layers = layers
        (self._adapter,) = layers[0].active_adapters
        self._input: Tensor | None = None
        self._waiting: dict[int, Tensor] = {}
        """The outputs for `_input` that have not been asked for yet."""

    def forwards(self) -> dict[torch.nn.Module, Forward]:
        """Returns the function that replaces each layer's `forward`."""
        return {layer: partial(self._forward, n) for n, layer in enumerate(self._layers)}

    def factors(self) -> tuple[list[torch.nn.Linear], list[torch.nn.Linear]]:
        """Returns the modules of all A matrices, and those of all B matrices.

        They are looked up each time, since DPO's reference exchanges them.
        """
        all_a = [layer.lora_A[self._adapter] for layer in self._layers]
        all_b = [layer.lora_B[self._adapter] for layer in self._layers]
        return all_a, all_b

    def forget(self) -> None:
        """Drops the outputs of a failed pass, which would keep all its activations alive."""
        self._input = None
        self._waiting = {}

    def _forward(self, index: int, layer_input: Tensor) -> Tensor:
        layer = self._layers[index]
        if layer.disable_adapters or layer.merged:  # A user's own loss may do either.
            peft_output: Tensor = type(layer).forward(layer, layer_input)
            return peft_output
        if layer_input is not self._input or index not in self._waiting:
            self._waiting = dict(enumerate(self._outputs(layer_input)))
        output = self._waiting.pop(index)
        self._input = layer_input if self._waiting else None
        return output

    def _outputs(self, layer_input: Tensor) -> list[Tensor]:
        all_a, all_b = self.factors()
        matrices = [each.weight for each in (*all_a, *all_b)]
        device_type = layer_input.device.type
        is_autocast = torch.is_autocast_enabled(device_type)
        dtype = torch.get_autocast_dtype(device_type) if is_autocast else matrices[0].dtype
        projections = [_Projection.of(layer, self._adapter, dtype) for layer in self._layers]
        # A base without `weight_oi`, such as one in 4 bits, computes its own output. On a GPU it
        # does so first, and `_Products` adds the adapter in place, which saves bandwidth. On a
        # CPU it does so last, and also in a group of one. That layer may end a checkpointed block,
        # whose recomputation stops at the last saved tensor, and so skips the base.
        adds_in_place = len(self._layers) > 1 and not layer_input.is_cpu
        bases = [
            layer.base_layer(layer_input)
            if adds_in_place and projection.weight_oi is None
            else None
            for layer, projection in zip(self._layers, projections, strict=True)
        ]
        outputs = list(_Products.apply(layer_input.to(dtype), projections, *bases, *matrices))
        for n, (projection, base_output) in enumerate(zip(projections, bases, strict=True)):
            if base_output is not None:
                outputs[n] = outputs[n].to(base_output.dtype)
            elif projection.weight_oi is None:
                base_output = self._layers[n].base_layer(layer_input)
                outputs[n] = (base_output + outputs[n]).to(base_output.dtype)
        return outputs


def norm_forwards(model: torch.nn.Module) -> dict[torch.nn.Module, Forward]:
    """Returns a replacement for `forward` of each frozen RMS norm that it can reproduce.

    torch's `rms_norm` takes over on the devices where it is fused.
    """
    offsets: dict[type, int | None] = {}
    forwards: dict[torch.nn.Module, Forward] = {}
    for layer in filter(_is_frozen_norm, model.modules()):
        if type(layer) not in offsets:
            offsets[type(layer)] = _offset_of(layer)
        offset = offsets[type(layer)]
        if offset is not None:
            forwards[layer] = partial(_norm_forward, layer, offset)
    return forwards


def rotations(model: torch.nn.Module) -> dict[ModuleType, Rotation]:
    """Returns the replacement for `ROTATION_FUNCTION` in each of the model's Python modules."""
    sources = {sys.modules[type(layer).__module__] for layer in model.modules()}
    originals = {source: getattr(source, ROTATION_FUNCTION, None) for source in sources}
    return {
        source: partial(_rotate, function)
        for source, function in originals.items()
        if function and _rotates_halves(function)
    }


def _is_fusable(layer: Any) -> bool:
    """Returns whether a layer is plain LoRA without dropout.

    Dropout would give each layer of a group a different input.
    """
    if f"{type(layer).__module__}.{type(layer).__name__}" not in _LORA_TYPES:
        return False
    (adapter,) = layer.active_adapters
    return isinstance(layer.lora_dropout[adapter], torch.nn.Identity) and not layer.lora_variant


@dataclass(frozen=True, slots=True)
class _Projection:
    """The frozen part of one LoRA layer, and the scale of its adapter."""

    scale: float
    weight_oi: Tensor | None = None
    """The frozen matrix; None if the base layer makes its own product, as one in 4 bits does."""
    bias_o: Tensor | None = None

    @staticmethod
    def of(layer: Any, adapter: str, dtype: torch.dtype) -> _Projection:
        base = layer.base_layer
        scale = layer.scaling[adapter]
        is_plain = type(base) is torch.nn.Linear and "forward" not in vars(base)
        if is_plain and base.weight.dtype == dtype:
            return _Projection(scale, base.weight, base.bias)
        return _Projection(scale)


class _Products(torch.autograd.Function):
    """Computes x W' + b + scale x A' B' for each projection, where ' is the transpose.

    For n projections, `tensors` has 3 n entries, and `backward` returns their gradients in the same
    order: each x W' + b that is already computed (or else None), all A matrices, and all B
    matrices. A given x W' + b is overwritten with the output. `low` is x A', the input of B.

    Each product is written into a whole tensor, since some releases of torch for a Mac compute a
    wrong result when they write into a slice.
    """

    @staticmethod
    def forward(
        context: Any, input_i: Tensor, projections: Sequence[_Projection], *tensors: Any
    ) -> tuple[Tensor, ...]:
        bases = tensors[: len(projections)]
        matrices = tensors[len(projections) :]
        input_ni = _rows(input_i)
        all_a = matrices[: len(projections)]
        ranks = [a.shape[0] for a in all_a]
        a_ri, *all_b = _cast([_join(all_a, 0), *matrices[len(projections) :]], input_i.dtype)
        low_nr = torch.mm(a_ri, input_ni.T).T
        outputs = []
        lows = _split(low_nr, ranks, 1)
        for projection, base_o, b, low in zip(projections, bases, all_b, lows, strict=True):
            if base_o is None:
                output_o = input_i.new_empty(*input_i.shape[:-1], b.shape[0])
            else:
                output_o = base_o.detach().to(input_i.dtype).contiguous()
            output_no = _rows(output_o)
            output_no.addmm_(low, b.T, beta=0 if base_o is None else 1, alpha=projection.scale)
            if projection.weight_oi is not None:
                output_no.addmm_(input_ni, projection.weight_oi.T)
            if projection.bias_o is not None:
                output_no.add_(projection.bias_o)
            outputs.append(output_o)
        # The memory plan allows for a copy of the A matrices only under autocast. Without a cast,
        # the originals are therefore saved, and the backward pass joins them again.
        kept_a = all_a if a_ri.dtype == all_a[0].dtype else [a_ri]
        kept_input = input_ni if all_a[0].requires_grad else None
        context.save_for_backward(kept_input, low_nr, *all_b, *kept_a)
        context.settings = projections, ranks, input_i.shape, matrices[0].dtype
        return tuple(outputs)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        input_ni, low_nr, *matrices = context.saved_tensors
        projections, ranks, input_shape, trained_type = context.settings
        all_b = matrices[: len(projections)]
        kept_a = matrices[len(projections) :]
        grad_outputs = [_rows(each) for each in gradients]
        lows = _split(low_nr, ranks, 1)
        grad_all_b = []
        grad_lows = []
        for projection, grad_no, b, low in zip(projections, grad_outputs, all_b, lows, strict=True):
            grad_all_b.append(_scaled_product(grad_no.T, low, projection.scale))
            grad_lows.append(_scaled_product(grad_no, b, projection.scale))
        grad_low_nr = _join(grad_lows, 1)
        grad_input_i = None
        if context.needs_input_grad[0]:
            grad_input_i = grad_low_nr.new_empty(input_shape)
            grad_input_ni = _rows(grad_input_i).addmm_(grad_low_nr, _join(kept_a, 0), beta=0)
            for projection, grad_no in zip(projections, grad_outputs, strict=True):
                if projection.weight_oi is not None:
                    grad_input_ni.addmm_(grad_no, projection.weight_oi)
        needs_grad = context.needs_input_grad[2:]
        grad_bases = [each if needs_grad[n] else None for n, each in enumerate(gradients)]
        if input_ni is None:  # The A matrices are frozen.
            return (
                grad_input_i,
                None,
                *grad_bases,
                *(None for _ in projections),
                *_cast(grad_all_b, trained_type),
            )
        grad_all_a = _split(torch.mm(grad_low_nr.T, input_ni), ranks, 0)
        return grad_input_i, None, *grad_bases, *_cast([*grad_all_a, *grad_all_b], trained_type)


def _rows(values: Tensor) -> Tensor:
    """Returns the values as a matrix with a row for each token, which is a view if it can be."""
    return values.reshape(-1, values.shape[-1])


def _scaled_product(left: Tensor, right: Tensor, scale: float) -> Tensor:
    """Multiplies and scales in one operation: with a `beta` of 0, `addmm_` only overwrites."""
    return left.new_empty(left.shape[0], right.shape[1]).addmm_(left, right, beta=0, alpha=scale)


def _cast(matrices: Sequence[Tensor], dtype: torch.dtype) -> Sequence[Tensor]:
    """Converts matrices of one type to `dtype`, in at most one operation."""
    if matrices[0].dtype == dtype:
        return matrices
    copies = [torch.empty_like(each, dtype=dtype) for each in matrices]
    torch._foreach_copy_(copies, list(matrices))
    return copies


def _join(parts: Sequence[Tensor], dim: int) -> Tensor:
    """Concatenates the parts, but does not copy a single one."""
    return torch.cat(list(parts), dim) if len(parts) > 1 else parts[0]


def _split(joined: Tensor, sizes: Sequence[int], dim: int) -> Sequence[Tensor]:
    """Undoes `_join`."""
    return joined.split_with_sizes(sizes, dim) if len(sizes) > 1 else [joined]


def _is_frozen_norm(layer: torch.nn.Module) -> bool:
    weight = getattr(layer, "weight", None)
    is_frozen = isinstance(weight, Tensor) and weight.ndim == 1 and not weight.requires_grad
    return is_frozen and type(layer).__name__.endswith("RMSNorm") and bool(_epsilon(layer))


def _epsilon(layer: torch.nn.Module) -> float | None:
    return getattr(layer, "variance_epsilon", None) or getattr(layer, "eps", None)


@torch.no_grad()
def _offset_of(layer: Any) -> int | None:
    """Returns the offset with which our function reproduces the layer, or None if there is none."""
    values_h = torch.linspace(-1, 3, len(layer.weight)).to(layer.weight)[None, None]
    try:
        expected = layer(values_h)
    except TypeError, RuntimeError:  # The layer takes a gate, or values in another shape.
        return None
    tolerance = _NORM_EPSILONS * torch.finfo(values_h.dtype).eps
    if not isinstance(expected, Tensor):
        return None
    for offset in _NORM_OFFSETS:
        found = _norm_forward(layer, offset, values_h)
        if found.dtype == expected.dtype and found.allclose(expected, tolerance):
            return offset
    return None


def _norm_forward(
    layer: Any, offset: int, values_h: Tensor, *others: Any, **options: Any
) -> Tensor:
    output_h: Tensor
    if others or options or values_h.dtype != layer.weight.dtype:
        output_h = type(layer).forward(layer, values_h, *others, **options)
    elif not offset and _has_kernel(values_h):
        # The kernel takes the gain in the values' type, which would round an offset. It computes
        # in float32 by itself, so autocast's copy is needless.
        with torch.autocast(values_h.device.type, enabled=False):
            output_h = torch.rms_norm(values_h, layer.weight.shape, layer.weight, _epsilon(layer))
    else:
        gain_h = layer.weight.float() + offset if offset else layer.weight
        output_h = _Norm.apply(values_h, gain_h, _epsilon(layer))
    return output_h


def _has_kernel(values_h: Tensor) -> bool:
    return not values_h.is_cpu and traits_of(values_h.device).fuses_norm


class _Norm(torch.autograd.Function):
    """Computes gain x / sqrt(mean(x^2) + epsilon) in float32, and returns it in the type of x."""

    @staticmethod
    def forward(context: Any, values_h: Tensor, gain_h: Tensor, epsilon: float) -> Tensor:
        length = torch.linalg.vector_norm(values_h, dim=-1, keepdim=True, dtype=torch.float32)
        mean_square = torch.full_like(length, epsilon)
        factor = mean_square.addcmul_(length, length, value=1 / len(gain_h)).rsqrt_()
        context.save_for_backward(values_h, gain_h, factor)
        return _product_like(values_h, values_h * factor, gain_h)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        values_h, gain_h, factor = context.saved_tensors
        unit_h = values_h * factor
        grad_unit_h = gradients[0] * gain_h
        # Normalizing removes the gradient's component along x, and keeps the part across it.
        along = (grad_unit_h * unit_h).mean(-1, keepdim=True)
        across_h = torch.addcmul(grad_unit_h, unit_h, along, value=-1, out=unit_h)
        return _product_like(values_h, across_h, factor), None, None


def _product_like(values_h: Tensor, scratch_h: Tensor, factor: Tensor) -> Tensor:
    """Returns `scratch_h` times `factor` in the type of `values_h`, in place if the types agree."""
    output_h = scratch_h if scratch_h.dtype == values_h.dtype else torch.empty_like(values_h)
    return torch.mul(scratch_h, factor, out=output_h)


def _rotates_halves(function: Rotation) -> bool:
    """Returns whether the function pairs each value with the one that is half a head away.

    Some architectures pair neighbouring values instead.
    """
    generator = torch.Generator().manual_seed(0)
    query, key = torch.randn(2, 2, 3, 5, 8, generator=generator)
    cos, sin = torch.randn(2, 2, 5, 8, generator=generator)
    try:
        expected = torch.stack(function(query, key, cos, sin))
    except TypeError, RuntimeError, ValueError:
        return False
    found = torch.stack(_rotate(function, query, key, cos, sin))
    return found.shape == expected.shape and found.allclose(expected, atol=1e-5)


def _rotate(original: Rotation, *inputs: Tensor, **options: object) -> tuple[Tensor, Tensor]:
    """Rotates queries and keys in the fused form, or by `original` for unsupported inputs."""
    is_plain = len(inputs) == 4 and not options
    # Some models rotate only a part of each head, and some types are rounded in their own way.
    if not is_plain or len({(each.shape[-1], each.dtype) for each in inputs}) > 1:
        return original(*inputs, **options)
    query_bhsd, key_bhsd, cos_bsd, sin_bsd = inputs
    cos_b1sd = cos_bsd.unsqueeze(1)
    sin_b1sd = sin_bsd.unsqueeze(1)
    rotated_query = _Rotation.apply(query_bhsd, cos_b1sd, sin_b1sd)
    rotated_key = _Rotation.apply(key_bhsd, cos_b1sd, sin_b1sd)
    return rotated_query, rotated_key


class _Rotation(torch.autograd.Function):
    """Turns (x1, x2) into (x1 cos1 - x2 sin1, x2 cos2 + x1 sin2), for the two halves of a head."""

    @staticmethod
    def forward(context: Any, values: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        context.save_for_backward(cos, sin)
        first_sin, second_sin = sin.chunk(2, -1)
        return _mix_halves(values, cos, first_sin, second_sin, sign=1)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        cos, sin = context.saved_tensors
        first_sin, second_sin = sin.chunk(2, -1)
        return _mix_halves(gradients[0], cos, second_sin, first_sin, sign=-1), None, None


def _mix_halves(
    values: Tensor, cos: Tensor, to_first: Tensor, to_second: Tensor, sign: int
) -> Tensor:
    """Scales the values by `cos`, and adds a signed multiple of each half to the other half."""
    first, second = values.chunk(2, -1)
    result = values * cos
    new_first, new_second = result.chunk(2, -1)
    new_first.addcmul_(second, to_first, value=-sign)
    new_second.addcmul_(first, to_second, value=sign)
    return result
