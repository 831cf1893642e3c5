"""Bounds the speeds that members announce, so that a false one cannot decide the time left.

A bound follows from the member's tokens in the last merges, timed by this node's own clock. To
raise its bound, a member must therefore really advance the run. Gossip has no merge records, and
so no bounds: there, a member's count of its tokens is as much a claim as its speed.
"""

from collections import deque
from collections.abc import Mapping
from statistics import median_high

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Speed

MERGES_TIMED = 8
"""The merges whose median gives a member's merged speed. It then ignores a few pauses."""
HEADROOM = 2.0
"""A speed is believed up to this multiple of the merged one, which varies with the chats."""


class SpeedBounds:
    """Times the merges of the first fragment."""

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._merges: deque[tuple[Record, float]] = deque(maxlen=MERGES_TIMED)
        """The last merges, each with the seconds since its parent."""
        self._digest: str | None = None
        self._reached_at = node.now

    def update(self) -> None:
        """Notes a new head. Call it after each event."""
        node = self._node
        chain = node.registers[0].chain
        if chain is None or chain.digest == self._digest:
            return
        if chain.head and chain.head.parent == self._digest and node.now > self._reached_at:
            self._merges.append((chain.head, node.now - self._reached_at))
        self._digest = chain.digest
        self._reached_at = node.now

    def apply(self, claims: Mapping[PeerId, Speed]) -> list[Speed]:
        """Returns the speeds to believe. These are the claims, until enough merges are timed.

        Anybody may be as fast as the fastest member in those merges, because a newcomer is in none.
        A bounded speed is not rough, or else a member could withhold the time left for ever.
        """
        merged = {peer: self._merged_speed(peer) for peer in claims}
        fastest = max(merged.values(), default=0.0)
        if len(self._merges) < MERGES_TIMED or not fastest:
            return list(claims.values())
        return [
            Speed(min(claim.tokens_per_s, max(fastest, HEADROOM * merged[peer])), is_rough=False)
            for peer, claim in claims.items()
        ]

    def _merged_speed(self, peer: PeerId) -> float:
        """Returns the peer's tokens per second in the merges that have any, or 0."""
        speeds = (record.counted_tokens_of(peer) / seconds for record, seconds in self._merges)
        return median_high([speed for speed in speeds if speed] or [0.0])
