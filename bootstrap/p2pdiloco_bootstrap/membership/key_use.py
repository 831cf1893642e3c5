"""Detects that a peer's key is in use on a second machine, as after its directory was copied.

A process draws a random session, and names it in its DHT record. It also names the last other
session that it has found in a record of its own key. A record that names our session in that second
place was signed with our key, by another process, after we had started. No earlier life of this
peer can have written it, no other peer can forge it, and no clock is needed to tell.
"""

import secrets
import time
from collections.abc import Callable
from typing import NamedTuple

SESSION_BYTES = 8

PROOF_LASTS_S = 150.0
"""A twin counts as gone after this time without a new record. It writes one every minute."""


class Session(NamedTuple):
    """The process that has written a record. Sessions are ordered by their starts."""

    started_at: float
    """Seconds since 1970, which only decide which of two processes gives way."""
    token: bytes
    replaces: bytes = b""
    """The token of the last other session that this process has found under its key."""


def session_in(field: object) -> Session | None:
    """Parses the field of a record, which earlier releases do not write."""
    match field:
        case [float(started_at), bytes(token), bytes(replaces)]:
            return Session(started_at, token, replaces)
    return None


def advice_on_twin(*, is_member: bool) -> str:
    """Returns the advice for a peer that stays although another machine uses its key."""
    if not is_member:
        return "Stop one of the two with Ctrl-C. Invites name this key, so it cannot be replaced."
    return (
        "This node started first and continues. The other one stops, and prints the command that "
        "gives it a key of its own."
    )


class KeyUse:
    """What a process knows of twins, the other processes with its key. It outlives a p2pd."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self.session = Session(time.time(), secrets.token_bytes(SESSION_BYTES))
        self.twin_wrote_at = 0.0
        """The time of the newest proof by the twin's own clock, in seconds since 1970."""
        self.on_twin: Callable[[], object] = lambda: None
        """It is called for each new proof."""
        self._now = now
        self._twin: Session | None = None
        self._proven_until = 0.0

    @property
    def twin(self) -> Session | None:
        """The other process that has just been proven to use our key."""
        return self._twin if self._now() < self._proven_until else None

    @property
    def is_later(self) -> bool:
        """Whether there is a twin that started before this process. Both agree on that."""
        twin = self.twin
        return twin is not None and twin < self.session

    def answer(self, found: Session) -> None:
        """Makes our next records name the session of a verified record of our key."""
        if found.token != self.session.token:
            self.session = self.session._replace(replaces=found.token)

    def judge(self, found: Session, written_at: float) -> None:
        """Notes whether a verified record of our key proves a twin. A replayed one does not."""
        is_replayed = found == self._twin and written_at <= self.twin_wrote_at
        if found.replaces == self.session.token and not is_replayed:
            self._twin = found
            self.twin_wrote_at = written_at
            self._proven_until = self._now() + PROOF_LASTS_S
            self.on_twin()
