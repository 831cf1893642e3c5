"""Detects that a peer's key is in use on a second machine, as after its directory was copied.

Each process draws a random session token, and names it in its DHT record. The record also names the
last other session that the process has found in a record of its own key.

Suppose that we find a record of our key that names our session as that other one. It was then
signed by another process, a *twin*, after we had started. No earlier process of this peer can have
written it, no other peer can forge it, and the proof needs no clock.
"""

import secrets
import time
from collections.abc import Callable
from typing import NamedTuple

SESSION_BYTES = 8

PROOF_LASTS_S = 150.0
"""A twin counts as gone after this long without a new record. It writes one every minute."""


class Session(NamedTuple):
    """Identifies the process that wrote a record. Sessions are ordered by their start times."""

    started_at: float
    """The start in seconds since 1970. It is used only to decide which of two twins gives way."""
    token: bytes
    replaces: bytes = b""
    """The token of the last other session that this process has found under its key."""


def session_in(field: object) -> Session | None:
    """Parses a record's session field. Returns None if it is malformed."""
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
        """When the twin wrote the newest proof, by its own clock, in seconds since 1970."""
        self.on_twin: Callable[[], object] = lambda: None
        """The callback for each new proof of a twin."""
        self._now = now
        self._twin: Session | None = None
        self._proven_until = 0.0

    @property
    def twin(self) -> Session | None:
        """The other process that was recently proven to use our key, if there is one."""
        return self._twin if self._now() < self._proven_until else None

    @property
    def is_later(self) -> bool:
        """Whether a twin started before this process. Both processes agree on who was first."""
        twin = self.twin
        return twin is not None and twin < self.session

    def answer(self, found: Session) -> None:
        """Makes our next records name the `found` session, from a verified record of our key."""
        if found.token != self.session.token:
            self.session = self.session._replace(replaces=found.token)

    def judge(self, found: Session, written_at: float) -> None:
        """Notes a twin if a verified record of our key proves one. A replayed record proves
        nothing."""
        is_replayed = found == self._twin and written_at <= self.twin_wrote_at
        if found.replaces == self.session.token and not is_replayed:
            self._twin = found
            self.twin_wrote_at = written_at
            self._proven_until = self._now() + PROOF_LASTS_S
            self.on_twin()
