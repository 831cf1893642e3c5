"""Speeds up decoding on a CPU with prepacked 16-bit copies of frozen float32 matrices.

With few tokens, a matrix product spends its time reading the weights and rearranging them for its
kernel. FBGEMM's kernel takes weights that were rearranged once and stored in float16. It still
computes in float32, so its results differ only by the order of their sums.

That requires weights that float16 can hold, as those of a 16-bit checkpoint are. Trained weights
have more bits, and are never prepacked. The float32 weights stay, for prefill.

Shapes: T tokens, K inputs, N outputs.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.functional import linear
from transformers import PreTrainedModel

from p2pdiloco.errors import one_line

TOKENS_MAX = 64
"""A product with more tokens is bound by arithmetic, and uses the float32 weights."""
SAMPLE_VALUES = 1 << 24
"""The timing covers at least this many weights, which take 100 MB in both forms. They then come
from memory as in a real pass, and not from the CPU's cache."""
SPEED_UP_MIN = 1.15
"""A smaller gain in the products may be noise, and is not worth the memory."""
PACKING_S_MAX = 60.0
"""Prepacking delays the worker's start. A slow core prepacks about 1 B weights in this time."""
_TIMED_TOKENS = (1, 2, 4, 8)
_TIMINGS = 3
_BLOCK_INPUTS = 512
"""FBGEMM pads a matrix to a multiple of this many inputs."""
_EXPONENT_MAX = 15
"""A matrix is scaled to just below 2^15, so that its small weights keep their bits in float16."""
_ROUNDING_MAX = 2.0**-24
"""The spacing of float16's subnormal numbers. Only weights below about 2^-32 of the largest one in
a bf16 matrix are rounded at all, and by far less than a sum in float32 is."""
_CHECKED_ROWS = 256
"""The rounding is checked for this many rows at a time, to save memory."""
_PRODUCT_TOLERANCE = 1e-4
"""The allowed error of a test product, relative to its largest value."""

Clock = Callable[[], float]


@dataclass(frozen=True, slots=True)
class Prepacking:
    """The outcome of `prepack`, whose text is meant for the log."""

    share: float
    """The fraction of the frozen weights that are prepacked."""
    reason: str

    def __str__(self) -> str:
        if not self.share:
            return f"no weights are prepacked, since {self.reason}"
        return f"{self.share:.0%} of the frozen weights are prepacked, since {self.reason}"


class Matrix:
    """A linear layer's product, which uses a prepacked copy of the weights if it has one."""

    def __init__(self, weight_NK: Tensor, bias_N: Tensor | None = None) -> None:
        self.weight_NK = weight_NK
        self._bias_N = bias_N
        self._copy: torch.ScriptObject | None = None
        self._scale = torch.ones(())

    def __call__(self, inputs_TK: Tensor) -> Tensor:
        if self._copy is None or not _suits_the_kernel(inputs_TK):
            return self.plain_product(inputs_TK)
        outputs_TN: Tensor = torch.ops.quantized.linear_dynamic_fp16(inputs_TK, self._copy)
        outputs_TN.div_(self._scale)
        return outputs_TN if self._bias_N is None else outputs_TN.add_(self._bias_N)

    @property
    def copy_bytes(self) -> int:
        num_outputs, num_inputs = self.weight_NK.shape
        num_padded = math.ceil(num_inputs / _BLOCK_INPUTS) * _BLOCK_INPUTS
        return num_outputs * num_padded * torch.float16.itemsize

    def plain_product(self, inputs_TK: Tensor) -> Tensor:
        return linear(inputs_TK, self.weight_NK, self._bias_N)

    def make_copy(self) -> None:
        """Prepacks the weights, and tests the product. Raises `_Declined` if either fails."""
        try:
            scaled_NK, self._scale = _scaled_for_float16(self.weight_NK)
            self._copy = torch.ops.quantized.linear_prepack_fp16(scaled_NK, None)
            inputs_TK = _test_inputs(self, num_tokens=2)
            outputs_TN = self(inputs_TK)
        except (AttributeError, MemoryError, RuntimeError) as error:
            self.drop_copy()
            raise _Declined(f"FBGEMM's kernel fails here ({one_line(error)})") from error
        expected_TN = self.plain_product(inputs_TK)
        difference = (outputs_TN - expected_TN).abs().max()
        if not difference <= _PRODUCT_TOLERANCE * expected_TN.abs().max():
            self.drop_copy()
            raise _Declined("FBGEMM's kernel gives a wrong product here")

    def drop_copy(self) -> None:
        self._copy = None


def wrap_frozen_layers(model: PreTrainedModel, trained: Collection[str]) -> list[Matrix]:
    """Makes the linear layers of the base's language model compute through a `Matrix`.

    `trained` names the weights that may change.
    """
    in_language_model = {*model.get_decoder().modules(), model.get_output_embeddings()}
    matrices = []
    for name, layer in model.named_modules():
        is_plain = type(layer) is nn.Linear and "forward" not in vars(layer)
        is_of_base = ".lora_" not in name and f"{name}.weight" not in trained
        if is_plain and is_of_base and layer in in_language_model:
            matrix = Matrix(layer.weight, layer.bias)
            vars(layer)["forward"] = matrix
            matrices.append(matrix)
    return matrices


def prepack(frozen: Sequence[Matrix], bytes_max: int, clock: Clock) -> Prepacking:
    """Prepacks a sample of the frozen matrices, and then the others if the sample has gained.

    It stops at the first matrix for which memory or time is lacking, and keeps the earlier ones.
    """
    if _num_values(frozen) < SAMPLE_VALUES:
        return Prepacking(0.0, "the linear layers are too small to gain")
    deadline = clock() + PACKING_S_MAX
    num_prepacked = 0
    num_bytes = 0
    speed_up = None
    try:
        for index, matrix in enumerate(frozen):
            num_bytes += matrix.copy_bytes
            # While a matrix is being prepacked, it also has a scaled copy in float32.
            if num_bytes + matrix.weight_NK.nbytes > bytes_max:
                raise _Declined("too little memory is spare")
            if clock() > deadline:
                raise _Declined(f"prepacking may take only {PACKING_S_MAX:.0f} s")
            matrix.make_copy()
            num_prepacked += matrix.weight_NK.numel()
            if speed_up is None and num_prepacked >= SAMPLE_VALUES:
                speed_up = _require_faster(frozen[: index + 1], clock)
    except _Declined as declined:
        if speed_up is None:
            for matrix in frozen:
                matrix.drop_copy()
            return Prepacking(0.0, str(declined))
        return Prepacking(num_prepacked / _num_values(frozen), str(declined))
    return Prepacking(1.0, f"their products are then {speed_up:.1f} times as fast")


class _Declined(Exception):
    """The reason why prepacking stops."""


def _suits_the_kernel(inputs_TK: Tensor) -> bool:
    """Returns whether the product has few enough tokens, which excludes prefill."""
    num_tokens = inputs_TK.numel() // inputs_TK.shape[-1]
    return inputs_TK.ndim > 1 and 0 < num_tokens <= TOKENS_MAX


def _scaled_for_float16(weight_NK: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the weights times a power of two at which float16 holds them, and that factor."""
    scaled_NK = weight_NK.clone(memory_format=torch.contiguous_format)
    lowest, highest = scaled_NK.aminmax()
    _mantissa, exponent = math.frexp(max(-lowest.item(), highest.item()))
    scale = torch.tensor(2.0 ** (_EXPONENT_MAX - exponent))
    scaled_NK.mul_(scale)
    for rows in torch.split(scaled_NK, _CHECKED_ROWS):
        if not (rows - rows.half()).abs().max() <= _ROUNDING_MAX:
            raise _Declined("float16 cannot hold a matrix of the checkpoint")
    return scaled_NK, scale


def _require_faster(sample: Sequence[Matrix], clock: Clock) -> float:
    """Returns the speed-up of the prepacked products, or raises `_Declined` if it is too small.

    The two kinds take turns. The best time of each counts, since other programs only slow it down.
    """
    plain_products = [matrix.plain_product for matrix in sample]
    plain_s = prepacked_s = 0.0
    for num_tokens in _TIMED_TOKENS:
        inputs = [_test_inputs(matrix, num_tokens) for matrix in sample]
        turns = [
            (_seconds(plain_products, inputs, clock), _seconds(sample, inputs, clock))
            for _ in range(_TIMINGS)
        ]
        plain_s += min(seconds for seconds, _ in turns)
        prepacked_s += min(seconds for _, seconds in turns)
    speed_up = plain_s / prepacked_s if prepacked_s else 1.0
    if speed_up < SPEED_UP_MIN:
        raise _Declined(f"their products would be only {speed_up:.2f} times as fast")
    return speed_up


def _seconds(
    products: Sequence[Callable[[Tensor], Tensor]], inputs: Sequence[Tensor], clock: Clock
) -> float:
    started = clock()
    for product, inputs_TK in zip(products, inputs, strict=True):
        product(inputs_TK)
    return clock() - started


def _test_inputs(matrix: Matrix, num_tokens: int) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randn(num_tokens, matrix.weight_NK.shape[1], generator=generator)


def _num_values(matrices: Sequence[Matrix]) -> int:
    return sum(matrix.weight_NK.numel() for matrix in matrices)
