"""Tests bitsandbytes' product with a 4-bit matrix, and replaces it on a device where it is wrong.

bitsandbytes has fused kernels for few tokens, and some of its builds get them wrong (its issue
2087). The probes of the shortcuts cannot notice that, as both of their passes use the same kernel.
The replacement dequantizes the matrix first, as bitsandbytes itself does for many tokens.

Shapes: N tokens, I inputs, O outputs.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.linalg import vector_norm

from p2pdiloco.models.frozen_base.streaming import PackedWeight
from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.patching import patch, patched

PROBED_TOKENS = (1, 8, 64, 256, 1024)
"""The numbers of tokens that are tested, since the number selects the kernel."""
ERROR_MAX = 0.05
"""The largest relative error of a right product. Rounding to bf16 causes less than 0.01."""

_FUNCTION_NAME = "matmul_4bit"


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
