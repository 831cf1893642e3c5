"""Divides the user's upload cap among all of the node's traffic.

One token bucket counts bytes as they are on the wire. Senders wait for it in four traffic classes,
which are served by start-time fair queueing (Goyal et al., 1996). The cost of each write is an
estimate. If the operating system counts what has really left, the bucket also pays for the
difference, such as retransmissions and what p2pd sends by itself.

A sender may pass whenever the bucket is not in debt, and pays afterwards, which may put it into
debt. A debt of less than one byte is ignored. While there is a debt, messages such as heartbeats
draw on a second, smaller bucket, so that a large *body*, such as a merge, never silences the node.
"""

from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import Enum

UPLOAD_CAP_MIN = 500e3 / 8
"""The lowest cap. Heartbeats to eight members and their answers take a quarter of it.

Under a lower cap they would crowd out the merges.
"""
WINDOW_S = 10.0
"""The cap holds for the mean over any period this long."""
SHARE = 0.85
"""The bucket fills at this share of the cap.

The rest is for what cannot be held back, such as the acknowledgements of the first window of a
download.
"""
BURST_S = 0.2
"""The bucket holds the bytes that leave in this much time, so that a late timer loses nothing."""
TURN_S = 0.02
"""The duration of a turn at the cap, so that each of 100 bulk bodies moves within a peer's 10 s."""
MESSAGE_SHARE = 0.25
"""Messages get this share of the rate even while the bucket is in debt."""
DEBT_MAX_S = 5.0
"""A debt stops bodies for at most this long, which is half of a peer's timeout."""
RATE_SHARE_MIN = 0.25
"""However much is stuck on the way to a dead peer, the others get this share of the rate."""

FRAMING = 1.06
"""TCP, IPv6 and Ethernet add 86 bytes to a segment of 1,428."""
WRITE_BYTES = 150
"""A write may need a packet of its own, with a frame of yamux and a record of TLS."""
ACKNOWLEDGEMENTS = 0.05
"""At worst each segment that arrives is acknowledged by a packet of 66 bytes."""
READ_BYTES = 90
"""The fixed part of what acknowledging one read costs."""


class TrafficClass(Enum):
    """A kind of traffic that has its own queue for the bucket."""

    MESSAGE = "message"
    ROUND = "round"
    """A body that a round or a rollout waits for."""
    BULK = "bulk"
    READING = "reading"
    """A download, which pays for its acknowledgements."""


WEIGHTS = {
    TrafficClass.MESSAGE: 8,
    TrafficClass.ROUND: 4,
    TrafficClass.READING: 4,
    TrafficClass.BULK: 1,
}
"""Busy classes share the rate in these proportions."""


def cost_of_writing(num_bytes: int) -> float:
    """Estimates the bytes on the wire of one write."""
    return FRAMING * num_bytes + WRITE_BYTES


def cost_of_reading(num_bytes: int) -> float:
    """Estimates the bytes that the interface sends to acknowledge `num_bytes` that have arrived."""
    return ACKNOWLEDGEMENTS * num_bytes + READ_BYTES


def body_rate(cap: float) -> float:
    """Returns what the cap leaves for bodies, at most."""
    return SHARE * cap / FRAMING


@dataclass
class UploadCap[Waiter: Hashable]:
    """The token bucket, with a queue for each traffic class.

    A sender adds a waiter with its cost, and may write once `take_due` returns that waiter.
    """

    cap: float
    _filled_at: float
    _tokens: float = 0.0
    _message_tokens: float = 0.0
    _unconfirmed: float = 0.0
    """Bytes that were paid for, but not yet seen to leave."""
    _backlog: int = 0
    """The bytes that were in the system's buffers at the last measurement."""
    _recent: float = 0.0
    """The bytes that the last measurement saw leave, and those that were paid for since."""
    _waiting: dict[TrafficClass, dict[Waiter, float]] = field(
        default_factory=lambda: {kind: {} for kind in TrafficClass}
    )
    _starts: dict[TrafficClass, float] = field(
        default_factory=lambda: dict.fromkeys(TrafficClass, 0.0)
    )
    """The virtual time at which the next waiter of each class starts."""
    _virtual_time: float = 0.0

    @property
    def turn_bytes(self) -> int:
        """The bytes to write in one turn."""
        return int(self.cap * TURN_S)

    @property
    def read_bytes(self) -> int:
        """The bytes to read in one turn."""
        return int(self.turn_bytes / ACKNOWLEDGEMENTS / 2)

    @property
    def is_quiet(self) -> bool:
        """Whether so little is leaving that a measurement would have next to nothing to correct."""
        return self._recent + self._backlog < self.turn_bytes

    @property
    def deadline(self) -> float | None:
        """When the next waiter is due; None if none waits."""
        if not any(self._waiting.values()):
            return None
        lacking = -self._tokens
        if self._waiting[TrafficClass.MESSAGE]:
            lacking = min(lacking, -self._message_tokens / MESSAGE_SHARE)
        return self._filled_at + max(0.0, lacking) / self._rate

    def add(self, waiter: Waiter, kind: TrafficClass, cost: float) -> None:
        if not self._waiting[kind]:
            self._starts[kind] = max(self._starts[kind], self._virtual_time)
        self._waiting[kind][waiter] = cost

    def withdraw(self, waiter: Waiter) -> None:
        for waiting in self._waiting.values():
            waiting.pop(waiter, None)

    def take_all(self) -> list[Waiter]:
        """Empties the queues and returns their waiters, for when this cap is lifted or replaced."""
        waiters = [waiter for waiting in self._waiting.values() for waiter in waiting]
        self._waiting = {kind: {} for kind in TrafficClass}
        return waiters

    def take_due(self, now: float) -> Waiter | None:
        """Pays for the next waiter and returns it, if one may pass now."""
        self._fill(now)
        busy = [kind for kind in TrafficClass if self._waiting[kind]]
        if busy and self._tokens > -1:
            kind = min(busy, key=self._starts.__getitem__)
            self._virtual_time = self._starts[kind]
        elif TrafficClass.MESSAGE in busy and self._message_tokens > -1:
            kind = TrafficClass.MESSAGE
        else:
            return None
        waiter = next(iter(self._waiting[kind]))
        cost = self._waiting[kind].pop(waiter)
        self._starts[kind] += cost / WEIGHTS[kind]
        if self._tokens <= -1:
            self._message_tokens -= cost
        self.spend(cost, now)
        return waiter

    def spend(self, cost: float, now: float) -> None:
        """Charges the bucket for bytes that have left, even if that puts it into debt."""
        self._fill(now)
        debt_max = SHARE * self.cap * DEBT_MAX_S
        self._tokens = max(self._tokens - cost, -debt_max)
        self._unconfirmed += cost
        self._recent += cost

    def confirm(self, cost: float) -> None:
        """Treats paid bytes as sent, because no measurement will see them leave."""
        self._unconfirmed = max(0.0, self._unconfirmed - cost)

    def measured(self, sent_bytes: int, backlog_bytes: int, now: float) -> None:
        """Records the bytes that the interface has sent since the last call.

        The backlog is in the system's buffers and may leave at any moment, so the rate is lowered
        to keep room for it.
        """
        self.spend(max(0.0, sent_bytes - self._unconfirmed), now)
        self._unconfirmed = min(self._unconfirmed - sent_bytes, self._rate * BURST_S)
        self._backlog = backlog_bytes
        self._recent = sent_bytes

    @property
    def _rate(self) -> float:
        rate = SHARE * self.cap
        return max(RATE_SHARE_MIN * rate, rate - FRAMING * self._backlog / WINDOW_S)

    def _fill(self, now: float) -> None:
        gained = self._rate * (now - self._filled_at)
        most = self._rate * BURST_S
        self._tokens = min(self._tokens + gained, most)
        message_tokens = self._message_tokens + MESSAGE_SHARE * gained
        self._message_tokens = min(message_tokens, MESSAGE_SHARE * most)
        self._filled_at = now
