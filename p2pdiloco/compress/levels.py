"""Chooses the two quantization levels of each chunk of a sparse payload, as bf16.

A chunk's magnitudes are split in two. The largest get the high level, and the other nonzero ones
the low level. Each level is the mean of its magnitudes. All arrays have one row for each chunk.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.quantize import Bytes, Vector
from p2pdiloco.errors import PayloadError

type Levels = npt.NDArray[np.uint16]
type _Doubles = npt.NDArray[np.float64]

_LEVEL_MIN = 0x0080
"""The bit pattern of the smallest positive normal bf16. Some machines flush smaller numbers to
zero."""
_LEVEL_MAX = 0x7F7F
"""The bit pattern of the largest finite bf16."""

_STRIDE = 32
"""The distance between the splits that `fit_levels_quickly` tries first."""


class Fit(NamedTuple):
    """Each chunk's levels, and the smallest magnitude that gets the high one."""

    levels: Levels
    smallest_high: Vector


def read_levels(packed: Bytes) -> Levels:
    """Returns the levels that these bytes hold. Raises PayloadError if any is invalid."""
    levels = packed.view(np.uint16).reshape(-1, 2)
    if ((levels < _LEVEL_MIN) | (levels > _LEVEL_MAX)).any():
        raise PayloadError("sparse levels that are not positive, out of range or not finite")
    return levels


def fit_levels(rising: Vector) -> Fit:
    """Returns the levels of least squared error for these sorted magnitudes.

    Every split is tried. A few outliers, such as a small tensor of another scale, therefore get a
    level of their own.
    """
    falling = rising[:, ::-1]
    sum_high = falling.astype(np.float64).cumsum(axis=1)
    num_high = np.arange(1.0, falling.shape[1] + 1)
    return _Splits(sum_high, num_high, sum_high[:, -1:], _count_nonzero(rising)).fit(falling)


def fit_levels_quickly(rising: Vector) -> Fit:
    """Works like `fit_levels`, but first tries only the splits between blocks of `_STRIDE`.

    It then tries all splits in the two blocks beside the best one, and in that of the outliers.
    """
    num_chunks, width = rising.shape
    if width % _STRIDE:
        zeros = np.zeros((num_chunks, -width % _STRIDE), np.float32)
        rising = np.concatenate([zeros, rising], axis=1)
    blocks = rising.reshape(num_chunks, -1, _STRIDE)
    sums = np.einsum("cbv->cb", blocks, dtype=np.float64)[:, ::-1]
    sums_through = sums.cumsum(axis=1)
    total = sums_through[:, -1:]
    count = _count_nonzero(rising)
    num_high = np.arange(1.0, rising.shape[1] + 1).reshape(-1, _STRIDE)
    best = _Splits(sums_through, num_high[:, -1], total, count).best

    chunks = np.arange(num_chunks)[:, None]
    tried = np.minimum(best[:, None] + np.arange(-1, 2), len(num_high) - 1)
    tried[:, 0] = 0
    falling = blocks[:, ::-1, ::-1][chunks, tried]
    sum_high = falling.cumsum(axis=2, dtype=np.float64) + (sums_through - sums)[chunks, tried, None]
    rows = (num_chunks, -1)
    splits = _Splits(sum_high.reshape(rows), num_high[tried].reshape(rows), total, count)
    return splits.fit(falling.reshape(rows))


class _Splits:
    """Compares splits, which are given by the sum and the number of their high magnitudes.

    `total` and `count` are the sum and the number of all nonzero magnitudes.
    """

    def __init__(
        self, sum_high: _Doubles, num_high: _Doubles, total: _Doubles, count: _Doubles | float
    ) -> None:
        sum_low = total - sum_high
        self._low = sum_low / np.maximum(count - num_high, 1)
        self._high = sum_high / num_high
        # The squared error is least where the levels explain the largest sum of squares.
        explained = np.multiply(self._low, sum_low, out=sum_low)
        explained += self._high * sum_high
        self.best: npt.NDArray[np.intp] = explained.argmax(axis=1)

    def fit(self, smallest_high: Vector) -> Fit:
        """Returns the best split's fit, given the smallest high magnitude of each split."""
        best = np.arange(self.best.size), self.best
        means = np.array([self._low[best], self._high[best]], np.float32).T
        rounded = (means.view(np.uint32) + 0x8000) >> 16
        bounded = np.minimum(np.maximum(rounded, _LEVEL_MIN), _LEVEL_MAX)
        return Fit(bounded.astype(np.uint16), smallest_high[best])


def _count_nonzero(rising: Vector) -> _Doubles | float:
    width = float(rising.shape[1])
    if rising[:, 0].all():
        return width
    counts: _Doubles = width - (rising != 0).argmax(axis=1, keepdims=True)
    return counts
