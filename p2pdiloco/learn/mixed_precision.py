"""Products in 16 bits under autocast, with a scaled loss for fp16 (arXiv 1710.03740)."""

import math
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache

import torch
from torch import Tensor

from p2pdiloco.errors import NotFiniteError
from p2pdiloco.models.fragment_tensors import local_shard
from p2pdiloco.models.hardware.accelerators import float_type, traits_of
from p2pdiloco.models.hardware.devices import FloatType
from p2pdiloco.models.memory.fit import BF16_MIN_PARAMETERS, Precision, product_type

FIRST_LOSS_SCALE = 2.0**14
"""The initial loss scale. It is a quarter of `torch.amp.GradScaler`'s, since each halving costs
every new learner a step."""
GROWTH_STEPS = 2000
"""The number of finite gradients in a row after which the scale doubles, as in `GradScaler`."""
OVERFLOWS_MAX = 3
"""The number of incurable overflows in a row after which fp16 is given up.

No loss scale can cure an overflow in the forward pass, or at a scale of 1. A single odd batch is
only skipped.
"""

SPEED_UP_MIN = 1.2
"""How much faster a type must be to make up for its lower precision or range."""
_TIMED_SIZE = 2048
"""The size of the matrices with which a GPU is timed. Their product takes a Mac 1 to 10 ms."""
_TIMED_PRODUCTS = 8


class MixedPrecision:
    """The autocast and the loss scale of one learner.

    `torch.amp.GradScaler` would scan the gradients and wait for the device once more, and would
    decide separately for each optimizer and rank. This class uses the gradient's norm instead,
    which all ranks already share for clipping.
    """

    def __init__(self, precision: Precision, device: torch.device) -> None:
        self._device_type = device.type
        self.dtype = float_type(product_type(precision, traits_of(device)))
        # With a 4-bit base, one learner's GPUs may differ in type. Their gradients are summed, so
        # all of them must scale the loss alike.
        may_mix_types = precision == "4bit" and self._device_type == "cuda"
        self._scales_loss = self.dtype == torch.float16 or may_mix_types
        self.loss_scale = FIRST_LOSS_SCALE if self._scales_loss else 1.0
        self._num_finite = 0
        self._num_overflows = 0
        self._losses: list[Tensor] = []
        """The losses of this step's passes in fp16. Only a step that has failed reads them."""

    def autocast(self) -> AbstractContextManager[object]:
        """Returns the context in which a forward pass must run."""
        is_float32 = self.dtype == torch.float32
        return nullcontext() if is_float32 else torch.autocast(self._device_type, self.dtype)

    def backward(self, loss: Tensor) -> None:
        """Adds the gradient of the loss, times the scale."""
        if self.dtype == torch.float16:
            self._losses.append(loss.detach())
        torch.autograd.backward(loss * self.loss_scale if self._scales_loss else loss)

    def unscale(self, parameters: Iterable[Tensor]) -> None:
        """Divides the gradients by the scale, once all passes of a step are done."""
        if self._scales_loss:
            gradients = [local_shard(each.grad) for each in parameters if each.grad is not None]
            torch._foreach_mul_(gradients, 1 / self.loss_scale)

    def update(self, is_finite: bool) -> None:
        """Halves the scale after a gradient that is not finite, and raises it slowly otherwise.

        Raises NotFiniteError if the model overflows fp16 at any scale.
        """
        if self.dtype == torch.float16:
            self._count_overflow(is_finite)
        if self._scales_loss:
            self._num_finite = self._num_finite + 1 if is_finite else 0
            if not is_finite:
                self.loss_scale = max(1.0, self.loss_scale / 2)
            elif self._num_finite % GROWTH_STEPS == 0:
                self.loss_scale *= 2

    def _count_overflow(self, is_finite: bool) -> None:
        """Counts the overflows in a row that no scale can cure, and raises after too many."""
        losses = self._losses
        self._losses = []
        if is_finite:
            self._num_overflows = 0
        elif self.loss_scale == 1 or not all(loss.isfinite() for loss in losses):
            self._num_overflows += 1
        if self._num_overflows >= OVERFLOWS_MAX:
            raise NotFiniteError("the model overflows fp16 at any loss scale")


def fastest_precision(
    num_parameters: int, device: torch.device | str, clock: Callable[[], float]
) -> Precision:
    """Returns the precision in which steps are fastest. `clock` returns the time in seconds."""
    if traits_of(device).precision == "fp16" and num_parameters >= BF16_MIN_PARAMETERS:
        return "fp16"
    return "bf16" if bf16_is_faster(num_parameters, device, clock) else "float32"


@cache
def measure_fastest_type(device: str, clock: Callable[[], float]) -> FloatType:
    """Times a GPU's products in each type. `clock` returns seconds of real time.

    Where bf16 is emulated, fp16 is chosen even if float32 is as fast, because a base that needs 16
    bits is held in the chosen type, or else in bf16.
    """
    float32_s = _product_s(device, torch.float32, clock)
    bf16_s = _product_s(device, torch.bfloat16, clock)
    fp16_s = _product_s(device, torch.float16, clock)
    if SPEED_UP_MIN * fp16_s < bf16_s and fp16_s < SPEED_UP_MIN * float32_s:
        return "fp16"
    return "bf16" if SPEED_UP_MIN * bf16_s < float32_s else "float32"


def _product_s(device: str, dtype: torch.dtype, clock: Callable[[], float]) -> float:
    """Returns the shortest time of a product, or infinity if the device lacks the type."""
    times_s = []
    with suppress(RuntimeError, TypeError):
        matrix = torch.ones(_TIMED_SIZE, _TIMED_SIZE, dtype=dtype, device=device)
        for _ in range(_TIMED_PRODUCTS):
            started = clock()
            torch.mm(matrix, matrix)[0, 0].item()  # waits for the device
            times_s.append(clock() - started)
    return min(times_s, default=math.inf)


def bf16_is_faster(
    num_parameters: int, device: torch.device | str, clock: Callable[[], float]
) -> bool:
    """Returns whether to train under bf16 autocast.

    An accelerator's traits decide this, and a CPU is measured. There, bf16 must be faster by a
    fifth, since it costs precision. Models below `BF16_MIN_PARAMETERS` stay in float32.
    """
    if num_parameters < BF16_MIN_PARAMETERS:
        return False
    if torch.device(device).type != "cpu":
        return traits_of(device).precision == "bf16"
    return _is_cpu_faster_in_bf16(clock)


@cache
def _is_cpu_faster_in_bf16(clock: Callable[[], float]) -> bool:
    """Times products in both types, but stops once bf16 has lost, since emulating it is slow."""
    probe = torch.nn.Linear(1024, 1024)
    inputs = torch.ones(1024, 1024)

    def seconds(in_bf16: bool, limit_s: float = math.inf) -> float:
        with torch.autocast("cpu", torch.bfloat16, enabled=in_bf16):
            probe(inputs).sum().item()
            start = clock()
            for _ in range(4):
                probe(inputs).sum().item()
                if clock() - start > limit_s:
                    break
            return clock() - start

    float32_s = seconds(in_bf16=False)
    bf16_s = seconds(in_bf16=True, limit_s=float32_s)
    return SPEED_UP_MIN * bf16_s < float32_s
