"""A frozen base whose linear layers are quantized to 4 bits by bitsandbytes.

This is QLoRA (arXiv 2305.14314). A checkpoint is either quantized while it is loaded, or stored in
4 bits already. The latter is dequantized for any other precision, so that members of every
precision compute with the same weights.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from transformers import BitsAndBytesConfig, PretrainedConfig, PreTrainedModel
from transformers.pytorch_utils import Conv1D

from p2pdiloco.models.frozen_base.four_bit_kernel import replace_if_faulty
from p2pdiloco.models.hardware.accelerators import float_type, traits_of
from p2pdiloco.patching import original, patch, patched

_STATE = ".quant_state."
COLUMN_SCALE_MAX = 4.0
"""The largest factor by which a column is rescaled. A larger range gains little, and would bring a
layer's inputs near the limit of fp16."""


def quantization_of(config: PretrainedConfig) -> Mapping[str, object]:
    """Returns the checkpoint's quantization config; empty if it is not quantized."""
    for holder in (config, config.get_text_config()):
        table: Mapping[str, object] | None = getattr(holder, "quantization_config", None)
        if table:
            return table
    return {}


def is_4bit(config: PretrainedConfig) -> bool:
    """Returns whether the checkpoint is a 4-bit one of bitsandbytes, NF4 or FP4."""
    return bool(quantization_of(config).get("load_in_4bit"))


def nf4(exempt: Collection[str], quantizes_scales: bool = False) -> BitsAndBytesConfig:
    """Returns the settings that quantize a checkpoint while it is loaded."""
    return BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=quantizes_scales,
        llm_int8_skip_modules=list(exempt) or None,
    )


@contextmanager
def equalized_columns(dtype: torch.dtype) -> Iterator[None]:
    """Makes transformers divide each column of a weight by its mean size before it quantizes.

    The layer then multiplies its inputs by those sizes, which it holds in `dtype`.

    A block of NF4 spans 64 columns and is scaled to its largest value, so a few large columns would
    leave the others no precision. On SmolLM2-135M this removes a third of the divergence from the
    unquantized model, which a member's adapter would otherwise learn to make up for.
    """
    from transformers.integrations.bitsandbytes import Bnb4bitQuantize  # imports bitsandbytes

    usual = original(Bnb4bitQuantize, "convert")
    scales: dict[torch.nn.Module, Tensor] = {}

    def convert(operation: object, weights: Mapping[str, Any], **context: Any) -> Any:
        for name, value in weights.items():
            layer = context["model"].get_submodule(name.rpartition(".")[0])
            weight = value[0] if isinstance(value, list) else value
            scales[layer] = _equalize(weight.T if layer.source_cls is Conv1D else weight)
        return usual(operation, weights, **context)

    with patched(Bnb4bitQuantize, "convert", convert):
        yield
    for layer, scale in scales.items():  # Only now, since loading resets such buffers.
        layer.register_buffer("input_scale", scale.to(dtype), persistent=False)
        layer.register_forward_pre_hook(_scale_input)


def prepare_for_training(model: PreTrainedModel, device: str) -> None:
    """Makes the 4-bit layers compute in the device's best type, whatever the checkpoint says.

    It also tests the device's kernel for their products.
    """
    dtype = float_type(traits_of(device).precision)
    layers = list(_packed_layers(model).values())
    for layer in layers:
        patch(layer, "compute_dtype", dtype)
        patch(layer, "compute_type_is_set", True)
        # In an evaluation, bitsandbytes would repack the layer for a kernel without gradients.
        patch(layer, "support_avx512bf16_for_cpu", False)
        if not traits_of(device).compiles:
            # Otherwise bitsandbytes would retry its failing compilation at each call.
            patch(torch._dynamo.config, "suppress_errors", True)
    if layers:
        # The shape selects the kernel too, and the first layer may be a tower's.
        largest = max(layers, key=lambda layer: layer.in_features * layer.out_features)
        replace_if_faulty(largest.weight.quant_state, dtype, device)


def cast_others(model: PreTrainedModel, dtype: torch.dtype) -> None:
    """Casts the weights that are not quantized. transformers leaves those of a 4-bit checkpoint
    as they are stored, whatever type it is asked for."""
    exempt = model._get_dtype_plan(dtype)
    for name, weight in model.named_parameters():
        if weight.is_floating_point() and not hasattr(weight, "quant_state"):
            is_exempt = any(part in name for part in exempt)
            weight.data = weight.data.to(torch.float32 if is_exempt else dtype)


def unpack(model: PreTrainedModel, dtype: torch.dtype) -> None:
    """Dequantizes the model in place.

    transformers turns every layer into a Linear, even a Conv1D, whose weight is transposed. Those
    layers are turned back here.
    """
    transposed = [name for name, each in _packed_layers(model).items() if each.source_cls is Conv1D]
    model.dequantize(dtype)
    for name in transposed:
        linear = model.get_submodule(name)
        with torch.device("meta"):
            layer = Conv1D(linear.out_features, linear.in_features)
        layer.weight = torch.nn.Parameter(linear.weight.T.contiguous())
        layer.bias = linear.bias
        model.set_submodule(name, layer)
    model.is_loaded_in_4bit = False
    model.requires_grad_()


def unpacked(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns a checkpoint's tensors, with each 4-bit weight and its scales as one plain weight."""
    plain = dict(tensors)
    packed_names = [key.partition(_STATE)[0] for key in tensors if _STATE in key]
    for name in packed_names:
        from bitsandbytes.functional import QuantState, dequantize_4bit  # an optional package

        scale_names = [key for key in tensors if key.startswith(f"{name}.")]
        scales = {key: plain.pop(key) for key in scale_names}
        state = QuantState.from_dict(scales, torch.device("cpu"))
        plain[name] = dequantize_4bit(plain[name], state)
    return plain


@torch.no_grad()
def _equalize(weight: Tensor) -> Tensor:
    """Divides the columns in place, and returns their divisors.

    Devices sum in different orders. Rounding the divisors to the weight's type hides that in all
    but the rare column whose mean lies on the border between two values.
    """
    sizes = weight.abs().mean(0, dtype=torch.float32)
    relative = (sizes / sizes.mean()).nan_to_num(1.0)
    scale = relative.clamp(1 / COLUMN_SCALE_MAX, COLUMN_SCALE_MAX).to(weight.dtype)
    weight.div_(scale)
    return scale


def _scale_input(layer: Any, inputs: tuple[Tensor]) -> Tensor:
    scaled: Tensor = inputs[0] * layer.input_scale
    return scaled


def _packed_layers(model: PreTrainedModel) -> dict[str, Any]:
    modules = model.named_modules()
    return {name: each for name, each in modules if type(each).__name__ == "Linear4bit"}
