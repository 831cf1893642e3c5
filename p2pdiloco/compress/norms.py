"""Euclidean norms of vectors that come in parts, summed in float64."""

import math
from collections.abc import Iterable

import numpy as np

from p2pdiloco.compress.quantize import Vector

_SUMMED_VALUES = 1 << 16
"""The number of values that are summed at once. As float64 they take 512 KiB."""


def norm_of_parts(parts: Iterable[Vector]) -> float:
    """Returns the norm of the concatenation of `parts`. It is not finite if any value is not."""
    sums = (
        sum_of_squares(part[start : start + _SUMMED_VALUES])
        for part in parts
        for start in range(0, part.size, _SUMMED_VALUES)
    )
    return math.sqrt(sum(sums))


def sum_of_squares(values: Vector) -> float:
    """Returns the squared norm of a vector that is small enough to be copied."""
    squares = values.astype(np.float64)
    np.square(squares, out=squares)
    return float(squares.sum())
