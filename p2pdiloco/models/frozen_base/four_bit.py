"""A frozen base whose linear layers are quantized to 4 bits by bitsandbytes.

This is QLoRA (arXiv 2305.14314). A checkpoint is either quantized while it is loaded, or stored in
4 bits already. The latter is dequantized for any other precision, so that members of every
precision compute with the same weights.

bitsandbytes has fused kernels for few tokens, and some of its builds get them wrong (its issue
2087). The probes of the shortcuts cannot notice that, as both of their passes use the same kernel.
`replace_if_faulty` therefore tests the product. Its replacement dequantizes the matrix first, as
bitsandbytes itself does for many tokens.

Shapes: N tokens, I inputs, O outputs.
"""

import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.linalg import vector_norm
from transformers import BitsAndBytesConfig, PretrainedConfig, PreTrainedModel
from transformers.pytorch_utils import Conv1D

from p2pdiloco.models.frozen_base.streaming import PackedWeight
from p2pdiloco.models.hardware.accelerators import float_type, is_out_of_memory, traits_of
from p2pdiloco.patching import original, patch, patched

_STATE = ".quant_state."
COLUMN_SCALE_MAX = 4.0
"""The largest factor by which a column is rescaled. A larger range gains little, and would bring a
layer's inputs near the limit of fp16."""

PROBED_TOKENS = (1, 8, 64, 256, 1024)
"""The numbers of tokens that are tested, since the number selects the kernel."""
ERROR_MAX = 0.05
"""The largest relative error of a right product. Rounding to bf16 causes less than 0.01."""

_FUNCTION_NAME = "matmul_4bit"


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
def replace_if_faulty(state: Any, dtype: torch.dtype, device: str) -> None:
    """Makes this process dequantize each matrix, if the device's own product in `dtype` is wrong.

    `state` is the `QuantState` of one of the model's matrices. Random values take that matrix's
    place, because its own may be streamed or damaged.
    """
    import bitsandbytes  # an optional package

    generator = torch.Generator().manual_seed(0)

    def random(*shape: int) -> Tensor:
        return torch.randn(shape, generator=generator, dtype=dtype).to(device)

    num_outputs, num_inputs = state.shape
    values, probed_state = bitsandbytes.functional.quantize_4bit(
        random(num_outputs, num_inputs),
        blocksize=state.blocksize,
        compress_statistics=state.nested,
        quant_type=state.quant_type,
    )
    product = getattr(bitsandbytes, _FUNCTION_NAME)

    def is_wrong(num_tokens: int) -> bool:
        input_ni = random(num_tokens, num_inputs)
        expected_no = _dequantized_product(input_ni, values, probed_state)
        error_no = product(input_ni, values, probed_state) - expected_no
        error = vector_norm(error_no, dtype=torch.float32)
        limit = ERROR_MAX * vector_norm(expected_no, dtype=torch.float32)
        return bool(error.isnan() | (error > limit))

    try:
        if any(map(is_wrong, PROBED_TOKENS)):
            patch(bitsandbytes, _FUNCTION_NAME, _dequantized_product)
    except RuntimeError as error:
        # The sizes ascend, and one whose product has no room cannot occur in a pass either.
        if not is_out_of_memory(error):
            raise


def kernel_warning() -> str | None:
    """Returns a sentence for the log if this process has replaced the product."""
    if getattr(sys.modules.get("bitsandbytes"), _FUNCTION_NAME, None) is not _dequantized_product:
        return None
    return (
        "bitsandbytes gave a wrong 4-bit product on this device, so each matrix is dequantized "
        "first, which is slower; another version of bitsandbytes may not need that"
    )


@contextmanager
def dequantized_products() -> Iterator[None]:
    """Replaces the product within the block, which gives a reference for the device's own."""
    import bitsandbytes  # an optional package

    with patched(bitsandbytes, _FUNCTION_NAME, _dequantized_product):
        yield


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


def _dequantized_product(
    input_i: Tensor, values: Tensor, quant_state: Any, bias: Tensor | None = None
) -> Tensor:
    """Stands in for `matmul_4bit`, whose callers name its last two arguments."""
    weight_oi = PackedWeight(values.data.view(-1, 1), quant_state)
    output_o: Tensor = _DequantizedProduct.apply(input_i, weight_oi)
    return output_o if bias is None else output_o + bias


class _DequantizedProduct(torch.autograd.Function):
    """A product with a 4-bit matrix. Both passes dequantize it, so no plain copy is kept."""

    @staticmethod
    def forward(context: Any, input_i: Tensor, weight_oi: PackedWeight) -> Tensor:
        context.weight_oi = weight_oi
        return torch.nn.functional.linear(input_i, weight_oi.dequantized_like(input_i))

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        (grad_output_o,) = gradients
        return grad_output_o @ context.weight_oi.dequantized_like(grad_output_o), None
