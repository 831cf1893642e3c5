"""Piecewise arithmetic on vectors, which keeps large ones out of memory."""

import math
from collections.abc import Iterable, Iterator

import numpy as np

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.compress.error_feedback import candidate_of
from p2pdiloco.compress.sparse import gather
from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.merge import Vector, norm
from p2pdiloco.optim.paging import pieces


def candidates(
    deltas: Iterator[Vector], error: Iterable[Vector] | None, decay: float
) -> Iterator[Vector]:
    """Yields the pieces of the outer gradient plus the decayed error buffer, if there is one."""
    if error is None:
        yield from deltas
        return
    for rest, delta in zip(error, deltas, strict=True):
        # No digest guards the buffer, and a damaged piece must not block every later contribution.
        yield candidate_of(rest, delta, decay) if np.isfinite(rest).all() else delta


def measured(parts: Iterable[Vector], lengths: list[float]) -> Iterator[Vector]:
    """Passes the parts on, and appends their norms to `lengths` while they are in the cache."""
    for part in parts:
        quick = math.sqrt(np.einsum("i,i", part, part))
        lengths.append(quick if math.isfinite(quick) else norm(part))
        yield part


def descended(anchor: Vector, delta: EncodedVector, rate: np.float32) -> Iterator[Vector]:
    """Yields the pieces of anchor - rate * delta. Two IEEE operations give the same
    bits anywhere."""
    start = 0
    for index, piece in enumerate(pieces(anchor)):
        if delta.is_sparse:
            positions, values = delta.entries(index)
            stepped = piece.copy()
            changed = gather(stepped, positions) - values * rate
            stepped[positions] = changed
        else:
            stepped = changed = piece - delta[start : start + piece.size] * rate
        check_finite(changed)
        start += piece.size
        yield stepped


def differences(anchor: Vector, local: Vector) -> Iterator[Vector]:
    """Yields the pieces of anchor - local."""
    for start, end in zip(pieces(anchor), pieces(local), strict=True):
        with np.errstate(over="ignore"):  # the codec refuses what overflows
            delta = start - end
        yield delta


def check_finite(*vectors: Vector) -> None:
    """Raises PayloadError if any value is NaN or infinite."""
    if not all(np.isfinite(piece).all() for vector in vectors for piece in pieces(vector)):
        raise PayloadError("a state whose values are not finite; expected numbers")
