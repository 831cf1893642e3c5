"""The codec `float32`: lossless, 32 bits per value."""

from dataclasses import dataclass

import numpy as np

from p2pdiloco.compress.quantize import Bytes, Vector, check_finite, from_planes, to_planes


@dataclass(frozen=True, slots=True)
class Float32:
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
