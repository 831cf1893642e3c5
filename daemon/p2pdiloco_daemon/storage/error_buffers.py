"""Error feedback for sparse payloads: progress that no merge has taken yet.

Preparing a contribution never changes a buffer. It makes an offer, which replaces the buffer only
when a record names it. Whenever it is unclear what was merged, the buffer restarts from zero: that
loses a little, whereas a wrong guess would apply something twice. For the same reason nothing here
outlives the daemon.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TypeAlias

import numpy as np

from p2pdiloco.compress.codec import EncodedVector, wire_among
from p2pdiloco.compress.error_feedback import error_after
from p2pdiloco.compress.quantize import WireFormat
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import Buffer, pieces
from p2pdiloco.optim.replica import DENSE_WIRE, SparseGradient
from p2pdiloco.protocol.ids import RoundId

OFFERS_KEPT = 2
"""Offers for one version that are kept, at 4 bytes per parameter each. A synchronizer that was
replaced may still commit the one before the newest."""

OFFERS_NAMED_MAX = 256
"""The most offers for one version that are tracked. Later ones reset the buffer if merged."""

OfferName: TypeAlias = tuple[RoundId, int]
"""A round and our tokens in it, by which a record names an offer."""


@dataclass(frozen=True, slots=True)
class Remainder:
    """The part of an offer that a merge left unapplied. It is computed as it is read, so a commit
    costs nothing."""

    offer: SparseGradient
    merge: Buffer

    def __iter__(self) -> Iterator[Vector]:
        """Yields the codec's pieces. This belongs in the worker thread."""
        candidate = self.offer.candidate
        sent, merged = (
            EncodedVector(each, candidate.size, _wire_of(each)).pieces()
            for each in (self.offer.payload, self.merge)
        )
        for each in zip(pieces(candidate), sent, merged, strict=True):
            yield error_after(*each)


@dataclass(frozen=True, slots=True)
class Lookahead:
    """A learner's offset from the anchor, in pieces: a share of the step that is still unsent."""

    error: Remainder
    share: float

    def __iter__(self) -> Iterator[Vector]:
        for piece in self.error:
            is_sound = np.isfinite(piece).all()  # a damaged piece counts as zero when encoding too
            yield piece * np.float32(-self.share) if is_sound else np.zeros_like(piece)


@dataclass(slots=True)
class ErrorBuffer:
    """A fragment's buffer at one state, and the offers made from it. Used on the event loop."""

    error: Remainder | None = None
    """None stands for zero."""
    lookahead: float = 0.0
    """The share of the error that the learner is given with the state."""
    _offers: dict[OfferName, SparseGradient] = field(default_factory=dict)
    _named: set[OfferName] = field(default_factory=set)

    def offer(self, round_id: RoundId, tokens: int, gradient: SparseGradient) -> None:
        """Remembers a contribution before anybody can pull it."""
        name = round_id, tokens
        earlier = self._offers.pop(name, None)
        is_repeated = earlier is not None and earlier.payload == gradient.payload
        is_new = name not in self._named and len(self._named) < OFFERS_NAMED_MAX
        if is_new or is_repeated:  # otherwise a record could mean either of two payloads
            self._named.add(name)
            self._offers[name] = gradient
        if len(self._offers) > OFFERS_KEPT:
            del self._offers[next(iter(self._offers))]

    def after(
        self, round_id: RoundId, tokens: int, merge: Buffer, lookahead: float
    ) -> "ErrorBuffer":
        """Returns the buffer after the merge of that round, which took `tokens` of ours."""
        if not tokens:
            return ErrorBuffer(self.error, self.lookahead)
        offer = self._offers.get((round_id, tokens))
        if offer is None or "sparse" not in (_wire_of(offer.payload), _wire_of(merge)):
            return ErrorBuffer(None, lookahead)  # Mere rounding would make a zero step look real.
        return ErrorBuffer(Remainder(offer, merge), lookahead)


def _wire_of(payload: Buffer) -> WireFormat:
    return wire_among(payload, ("sparse", DENSE_WIRE))
