"""The replica's arithmetic on vectors, one codec-sized piece at a time to save memory."""

import math
from collections.abc import Iterable, Iterator
from itertools import repeat

import numpy as np

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.compress.error_feedback import candidate_of
from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.merge import Vector, norm
from p2pdiloco.optim.paging import pieces


def candidates(
    deltas: Iterator[Vector], error: Iterable[Vector] | None, decay: float, lengths: list[float]
) -> Iterator[Vector]:
    """Yields the pieces of the outer gradient plus the decayed error buffer, if there is one.

    Each piece's norm is appended to `lengths` before the piece is yielded, which saves a second
    pass over the vector. The list is complete only once the iterator is exhausted.
    """
    pairs = zip(repeat(None), deltas) if error is None else zip(error, deltas, strict=True)
    for error_piece, delta in pairs:
        with np.errstate(over="ignore", invalid="ignore"):
            candidate = delta if error_piece is None else candidate_of(error_piece, delta, decay)
        length = _quick_norm(candidate)
        # The error buffer has no digest, so it may be damaged. A piece that is not finite is left
        # out, or it would block every later contribution.
        if not math.isfinite(length):
            candidate = delta
            length = _quick_norm(delta)
        lengths.append(length)
        yield candidate


def descended(anchor: Vector, delta: EncodedVector, rate: np.float32) -> Iterator[Vector]:
    """Yields the pieces of anchor - rate * delta. Two IEEE operations give the same
    bits anywhere."""
    for index, piece in enumerate(pieces(anchor)):
        if delta.is_sparse:
            stepped = piece.copy()
            delta.measured_entries(index).add_to(stepped, -float(rate))
        else:
            stepped = piece - delta.decode_piece(index) * rate
        check_finite(stepped)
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


def _quick_norm(values: Vector) -> float:
    """Returns the norm, summed in float32 unless that overflows."""
    quick = math.sqrt(np.einsum("i,i", values, values))
    return quick if math.isfinite(quick) else norm(values)
