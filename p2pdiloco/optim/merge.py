"""Merges the outer gradients of several learners into one.

The result is reproducible on one machine, but its last bits may differ between machines. That is
safe, because replicas apply the encoded result, and an audit that repeats a merge tolerates
`robust_merge.DISTANCE_MAX`. Sums run in the order of the arguments. Norms are computed in float64,
and vectors in float32.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.norms import norm_of_parts
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.registry import MERGE_RULES

type Vector = npt.NDArray[np.float32]
"""A flat float32 vector."""

type MergeRule = str

_PIECE = 1 << 16
"""The number of elements processed at once, which fit the cache."""


class Sliceable(Protocol):
    """A `Vector`, or something that makes its slices on demand."""

    @property
    def shape(self) -> tuple[int, ...]: ...

    def __getitem__(self, span: slice, /) -> Vector: ...


MergeTensor = Callable[[Sequence[Sliceable], Sequence[float], TensorSlot], Iterable[Vector]]
"""A merge rule: (outer gradients, weights that sum to 1, tensor) -> consecutive merged parts."""


type Weighting = Callable[[int, int], float]
"""A contribution's weight in a merge, from its tokens and steps."""


def token_weight(tokens: int, steps: int) -> float:
    """Returns tokens^2 / steps (Decoupled DiLoCo, arXiv 2604.21428, 3.2), or 0 without steps."""
    return tokens * tokens / steps if steps else 0.0


def share_weight(tokens: int, steps: int) -> float:
    """Returns the tokens, or 0 without steps. This is the weight in an RL run.

    Its learners scale their rates so that all updates have the same expected value. The variance of
    an update is then inversely proportional to its tokens, and this weight minimizes the mean's.
    """
    return float(tokens) if steps else 0.0


def merge(
    deltas: Sequence[Vector], weights: Sequence[float], fragment: Fragment, rule: MergeRule
) -> Vector:
    """Returns the merged outer gradient of a fragment, as float32[fragment.size].

    A single learner's outer gradient comes back unchanged. Learners with weight 0 are left out.
    Raises ValueError if no learner has weight, or if the arguments do not fit together.
    """
    merged = np.empty(fragment.size, np.float32)
    start = 0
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
    """Returns the outer gradients with a positive weight, and their weights scaled to sum to 1.

    Raises ValueError in the same cases as `merge`.
    """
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
    """Splits a tensor's span into cache-sized spans, for rules that work coordinate by
    coordinate."""
    for start in range(slot.offset, slot.span.stop, _PIECE):
        yield slice(start, min(start + _PIECE, slot.span.stop))


def norm(vector: Vector) -> float:
    """Returns the Euclidean norm, summed in float64. It is not finite if any value is not."""
    return norm_of_parts([vector])
