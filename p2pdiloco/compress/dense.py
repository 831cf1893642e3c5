"""The dense codecs, which send every value: `float32`, `bf16`, `int8` and `int4`.

Each is a `Quantizer`. numpy has no bf16, so such numbers are held as *halves*: the upper 16 bits of
their float32, as uint16.
"""

from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.quantize import Bytes, Vector, check_finite, from_planes, to_planes
from p2pdiloco.errors import PayloadError

_SMALLEST_SCALE = 0x0080
"""The bit pattern of 2**-126, the smallest normal bf16. A smaller scale becomes zero, so that no
product is subnormal. Machines that flush subnormal numbers to zero then agree with the others."""

_SCALE_LIMIT = 0x7B80
"""The bits of 2**120, below which no product overflows. Negative scales and NaN lie above it."""

_NIBBLES = np.array([((byte & 15) - 8, (byte >> 4) - 8) for byte in range(256)], np.float32)
_NIBBLE_PAIRS = _NIBBLES.reshape(-1).view(np.uint64)
"""Maps a byte to its two integers, as two float32 in one 64-bit element."""


@dataclass(frozen=True, slots=True)
class Float32:
    """The codec `float32`: lossless, 32 bits per value."""

    code = 0
    is_coarse = False

    def packed_bytes(self, num_values: int) -> int:
        return 4 * num_values

    def pack(self, values: Vector) -> Bytes:
        check_finite(values)
        return to_planes(values.view(np.uint8), 4)

    def unpack(self, packed: Bytes, num_values: int) -> Vector:
        values = from_planes(packed, 4).view(np.float32)
        check_finite(values)
        return values


FLOAT32 = Float32()


@dataclass(frozen=True, slots=True)
class Bf16:
    """The codec `bf16`: the upper 16 bits of each value, rounded to nearest even."""

    code = 1
    is_coarse = False

    def packed_bytes(self, num_values: int) -> int:
        return 2 * num_values

    def pack(self, values: Vector) -> Bytes:
        bits = values.view(np.uint32)
        # A tie rounds up only if the upper half is odd.
        halves = ((bits + (0x7FFF + (bits >> 16 & 1))) >> 16).astype(np.uint16)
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


@dataclass(frozen=True, slots=True)
class BlockInt:
    """The codecs `int8` and `int4`: symmetric integers with one scale per block.

    They take 8 1/16 and 4 1/4 bits per value. A scale is max|x| of its block over 127 or 7, stored
    as bf16 rounded up: the range of float32 (float16 would underflow on outer gradients of 1e-5) at
    half the bytes. Quantizing against the stored scale leaves no error from its rounding.

    The last block is padded with zeros.
    """

    block: int
    largest: int
    """The largest integer. With 127, each value takes a byte. With 7, each value q is stored as q +
    8 in a nibble, the low nibble first."""
    code: int = field(default=255, compare=False)
    is_coarse: bool = field(default=False, compare=False)

    def packed_bytes(self, num_values: int) -> int:
        num_blocks = -(-num_values // self.block)
        return 2 * num_blocks + num_blocks * self.block // (1 if self.largest == 127 else 2)

    def pack(self, values: Vector) -> Bytes:
        blocks = _pad(values, self.block).reshape(-1, self.block)
        halves = _scales(blocks, self.largest)
        scales = widen(halves)
        factors = np.divide(1, scales, out=np.zeros_like(scales), where=scales > 0)
        scaled = blocks * factors[:, None]
        integers = np.rint(scaled, out=scaled).astype(np.int8).reshape(-1)
        packed = _join_nibbles(integers) if self.largest == 7 else integers.view(np.uint8)
        return np.concatenate([halves.view(np.uint8), packed])

    def unpack(self, packed: Bytes, num_values: int) -> Vector:
        num_blocks = -(-num_values // self.block)
        halves = packed[: 2 * num_blocks].view(np.uint16)
        _check_scales(halves)
        integers = packed[2 * num_blocks :]
        if self.largest == 7:
            values = _NIBBLE_PAIRS[integers].view(np.float32)
        else:
            values = integers.view(np.int8).astype(np.float32)
        blocks = values.reshape(num_blocks, self.block)
        np.multiply(blocks, widen(halves)[:, None], out=blocks)
        return blocks.reshape(-1)[:num_values]


INT8 = BlockInt(block=256, largest=127, code=2)
INT4 = BlockInt(block=64, largest=7, code=3, is_coarse=True)


def _check_finite_halves(halves: npt.NDArray[np.uint16]) -> None:
    if ((halves & 0x7F80) == 0x7F80).any():
        raise PayloadError("bf16 numbers that are not finite; expected numbers")


def _join_nibbles(integers: npt.NDArray[np.int8]) -> Bytes:
    pairs = (integers + np.int8(8)).view(np.uint16)  # 0x0b0a for the values a, b
    return (pairs | pairs >> np.uint16(4)).astype(np.uint8)


def _scales(blocks: Vector, largest: int) -> npt.NDArray[np.uint16]:
    """Returns max|x| / largest for each block, as bf16 rounded up."""
    extremes = np.maximum(blocks.max(axis=1), -blocks.min(axis=1))
    check_finite(extremes)
    scales = np.abs(extremes) / np.float32(largest)  # abs turns -0 into 0
    bits = scales.view(np.uint32) + np.uint32(0xFFFF)
    halves: npt.NDArray[np.uint16] = (bits >> np.uint32(16)).astype(np.uint16)
    halves[halves < _SMALLEST_SCALE] = 0
    _check_scales(halves)
    return halves


def _pad(values: Vector, block: int) -> Vector:
    missing = -values.size % block
    return np.pad(values, (0, missing)) if missing else values


def _check_scales(halves: npt.NDArray[np.uint16]) -> None:
    if ((halves >= _SCALE_LIMIT) | ((halves < _SMALLEST_SCALE) & (halves > 0))).any():
        raise PayloadError("block scales that are negative, out of range or not finite")
