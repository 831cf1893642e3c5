"""Merging the outer gradients of several learners into one.

The bits may differ between machines, though not on one: replicas apply the encoded result, and the
auditors that rerun a merge allow `audit.DISTANCE_MAX`. Sums run in the order of the arguments;
norms are taken in float64, vectors in float32.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.registry import MERGE_RULES

Vector: TypeAlias = npt.NDArray[np.float32]
"""A flat float32 vector."""

MergeRule: TypeAlias = str

_PIECE = 1 << 16
"""Elements taken at once; 512 KiB of float64 stay in the cache."""


class Sliceable(Protocol):
    """A `Vector`, or something that makes its slices on demand."""

    @property
    def shape(self) -> tuple[int, ...]: ...

    def __getitem__(self, span: slice, /) -> Vector: ...


MergeTensor = Callable[[Sequence[Sliceable], Sequence[float], TensorSlot], Iterable[Vector]]
"""A merge rule: (outer gradients, weights that sum to 1, tensor) -> consecutive merged parts."""


def token_weight(tokens: int, steps: int) -> float:
    """Returns tokens^2 / steps (Decoupled DiLoCo, arXiv 2604.21428, 3.2), or 0 without steps."""
    return tokens * tokens / steps if steps else 0.0


def merge(
    deltas: Sequence[Vector], weights: Sequence[float], fragment: Fragment, rule: MergeRule
) -> Vector:
    """The merged outer gradient of a fragment, float32[fragment.size].

    A single learner's outer gradient comes back unchanged. Learners of weight 0 take no part;
    someone must have weight. Raises ValueError if the arguments do not fit together.
    """
    merged, start = np.empty(fragment.size, np.float32), 0
    for part in merged_parts(deltas, weights, fragment, rule):
        merged[start : start + part.size] = part
        start += part.size
    return merged


def merged_parts(
    deltas: Sequence[Sliceable], weights: Sequence[float], fragment: Fragment, rule: MergeRule
) -> Iterator[Vector]:
    """Yields the result of `merge` in consecutive parts, reading one tensor at a time."""
    present, shares = with_shares(deltas, weights, fragment)
    merge_tensor: MergeTensor = MERGE_RULES[rule]
    for slot in fragment.slots:
        yield from merge_tensor(present, shares, slot)


def with_shares(
    deltas: Sequence[Sliceable], weights: Sequence[float], fragment: Fragment
) -> tuple[list[Sliceable], list[float]]:
    """The outer gradients that have weight, and their shares of it; ValueError as `merge`."""
    if len(deltas) != len(weights) or any(delta.shape != (fragment.size,) for delta in deltas):
        raise ValueError(
            f"fragment {fragment.index} needs one weight per vector of {fragment.size} values, "
            f"got {len(weights)} weights and shapes {[delta.shape for delta in deltas]}"
        )
    present = [delta for delta, weight in zip(deltas, weights, strict=True) if weight > 0]
    if not present:
        raise ValueError(
            f"nothing to merge for fragment {fragment.index}: no contribution has weight"
        )
    total = math.fsum(weight for weight in weights if weight > 0)
    return present, [weight / total for weight in weights if weight > 0]


def spans_of(slot: TensorSlot) -> Iterator[slice]:
    """Splits a tensor's span into cache-sized ones, for rules that work coordinate-wise."""
    for start in range(slot.offset, slot.span.stop, _PIECE):
        yield slice(start, min(start + _PIECE, slot.span.stop))


def norm(vector: Vector) -> float:
    """Euclidean length, accumulated in float64; nan or inf if the vector holds one."""
    return norm_of_parts([vector])


def norm_of_parts(parts: Iterable[Vector]) -> float:
    """`norm` of their concatenation."""
    pieces = (
        part[start : start + _PIECE].astype(np.float64)
        for part in parts
        for start in range(0, part.size, _PIECE)
    )
    return math.sqrt(sum(float(np.square(piece).sum()) for piece in pieces))
