"""Decides when a tunnel dials a peer again that has not answered. It has no I/O or clock.

Every dial passes here on its way to the relays, so heartbeats, redials and the search for a
bootstrap peer may ask as often as they like.
"""

from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId

PAUSE_S = (1.0, 20.0)
"""The first and the longest pause after a failed dial. The pause doubles.

A failed dial takes 10 s, and a host asks for a bootstrap peer at least every 20 s. A peer that
returns is therefore dialed within 50 s.
"""


class AbsentPeers:
    """The peers whose last dial has timed out, by key."""

    def __init__(self) -> None:
        self._pauses = Backoff(*PAUSE_S)

    def __contains__(self, key: str) -> bool:
        return self._pauses.count(PeerId(key)) > 0

    def may_dial(self, key: str, now: float) -> bool:
        return self._pauses.over(PeerId(key), now)

    def note_absent(self, key: str, now: float) -> None:
        self._pauses.begin(PeerId(key), now)

    def note_link(self, key: str) -> None:
        """Ends a peer's pause, whichever side has opened the link."""
        self._pauses.forgive(PeerId(key))
