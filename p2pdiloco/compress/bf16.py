"""The codec `bf16`: the upper 16 bits of each value, rounded to nearest even."""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.quantize import Bytes, Vector, check_finite, from_planes, to_planes
from p2pdiloco.errors import PayloadError


@dataclass(frozen=True, slots=True)
class Bf16:
    code = 1
    is_coarse = False

    def packed_bytes(self, num_values: int) -> int:
        return 2 * num_values

    def pack(self, values: Vector) -> Bytes:
        bits = values.view(np.uint32)
        halves = (bits + (0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16)
        check_finite(values)
        _check_finite_halves(halves)
        return to_planes(halves.view(np.uint8), 2)

    def unpack(self, packed: Bytes, num_values: int) -> Vector:
        halves = from_planes(packed, 2).view(np.uint16)
        _check_finite_halves(halves)
        return widen(halves)


BF16 = Bf16()


def widen(halves: npt.NDArray[np.uint16]) -> Vector:
    """Converts bf16 bit patterns to float32, which is exact."""
    bits = halves.astype(np.uint32)
    bits <<= 16
    return bits.view(np.float32)


def _check_finite_halves(halves: npt.NDArray[np.uint16]) -> None:
    if ((halves & 0x7F80) == 0x7F80).any():
        raise PayloadError("bf16 numbers that are not finite; expected numbers")
