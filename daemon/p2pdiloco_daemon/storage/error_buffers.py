"""Error feedback for sparse payloads, which keeps the progress that no merge has taken yet.

    candidate = outer gradient + decayed error buffer
    sent      = the candidate's largest values, which are our contribution (an "offer")
    remainder = candidate - those values of `sent` that the merge has kept

Large vectors are handled in pieces, and may be "paged", which means backed by a scratch file.

Preparing a contribution never changes a buffer. The remainder of what we have offered replaces the
buffer only when a merge record names that offer. Whenever it is unclear what was merged, the buffer
restarts from zero. That loses a little, whereas a wrong guess would apply something twice. For the
same reason, the buffers are never saved.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.compress.error_feedback import error_after, subtract_merged
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import is_paged, pieces
from p2pdiloco.optim.replica import SparseGradient
from p2pdiloco.protocol.ids import RoundId

OFFERS_KEPT = 2
"""The number of offers for one version that are kept, at 4 bytes per parameter each. Two are needed
because a replaced synchronizer may still commit the offer before the newest."""

OFFERS_NAMED_MAX = 256
"""The most offers for one version whose names are tracked. If a later offer is merged, the buffer
is reset."""

type OfferName = tuple[RoundId, int]
"""How a merge record identifies an offer: by its round, and by our tokens in that round."""


class Remainder:
    """The part of an offer that a merge has left unapplied.

    It is computed when it is first read, so a commit costs nothing, and then overwrites the offer's
    candidate. A paged candidate cannot be overwritten, so each read computes its remainder anew.
    """

    def __init__(self, offer: SparseGradient, merge: EncodedVector) -> None:
        self._values = offer.candidate
        self._payloads: tuple[EncodedVector, EncodedVector] | None = offer.sent, merge
        """The contribution and the merge, until the whole candidate is overwritten."""
        self._num_overwritten = 0
        """The number of leading pieces of `_values` that hold the remainder."""

    def __iter__(self) -> Iterator[Vector]:
        """Yields the codec's pieces, which must not be changed. Call it in the worker thread."""
        overwrites = not is_paged(self._values)
        for index, piece in enumerate(pieces(self._values)):
            if self._payloads and index >= self._num_overwritten:
                if overwrites:
                    self._num_overwritten += 1
                else:
                    piece = piece.copy()
                _subtract_merged(piece, index, *self._payloads)
            yield piece
        if overwrites:
            self._payloads = None


@dataclass(frozen=True, slots=True)
class Lookahead:
    """The offset from the anchor at which a learner continues, which is a share of the unsent
    error.

    Iterating yields it in pieces.
    """

    error: Remainder
    share: float

    def __iter__(self) -> Iterator[Vector]:
        for piece in self.error:
            is_sound = np.isfinite(piece).all()  # The encoder, too, counts a damaged piece as zero.
            yield piece * np.float32(-self.share) if is_sound else np.zeros_like(piece)


@dataclass(slots=True)
class ErrorBuffer:
    """A fragment's error buffer at one state, and the offers that were made from it.

    Only the event loop uses it.
    """

    error: Remainder | None = None
    """The unsent error. None stands for zero."""
    lookahead: float = 0.0
    """The share of the error that the learner is given with the state."""
    _offers: dict[OfferName, SparseGradient] = field(default_factory=dict)
    """The newest offers, oldest first."""
    _named: set[OfferName] = field(default_factory=set)
    """The names of all offers so far, including those that were dropped."""

    def offer(self, round_id: RoundId, tokens: int, gradient: SparseGradient) -> None:
        """Remembers a contribution. Call it before any peer can pull that contribution."""
        name = round_id, tokens
        earlier = self._offers.pop(name, None)
        is_repeated = earlier is not None and earlier.payload == gradient.payload
        is_new = name not in self._named and len(self._named) < OFFERS_NAMED_MAX
        if is_new or is_repeated:  # Otherwise a record could mean either of two payloads.
            self._named.add(name)
            self._offers[name] = gradient
        if len(self._offers) > OFFERS_KEPT:
            del self._offers[next(iter(self._offers))]

    def after(
        self, round_id: RoundId, tokens: int, merge: EncodedVector, lookahead: float
    ) -> ErrorBuffer:
        """Returns the buffer that follows the merge of a round.

        `tokens` is the number of our tokens in that merge, and 0 if it has none of our work.
        """
        if not tokens:
            return ErrorBuffer(self.error, self.lookahead)
        offer = self._offers.pop((round_id, tokens), None)  # The remainder will overwrite it.
        if offer is None or not (offer.sent.is_sparse or merge.is_sparse):
            # If both payloads are dense, the error is mere rounding. Keeping it would give a
            # learner that has not moved a contribution that is not zero.
            return ErrorBuffer(None, lookahead)
        return ErrorBuffer(Remainder(offer, merge), lookahead)


def _subtract_merged(piece: Vector, index: int, sent: EncodedVector, merged: EncodedVector) -> None:
    """Turns a piece of a candidate into that piece of its remainder."""
    if sent.is_sparse and merged.is_sparse:
        subtract_merged(piece, sent.entries(index), merged.entries(index))
    else:
        piece[:] = error_after(piece, sent.decode_piece(index), merged.decode_piece(index))
