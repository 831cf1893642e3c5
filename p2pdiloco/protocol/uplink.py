"""A token bucket for HTTP bodies, so that control messages are never stuck behind them.

The uplink's capacity may change, so the rate follows the round trips of our own messages. While
they stay within `DELAY_S` of the best, the rate grows. Once they do not, the link is saturated, and
the rate is set below the recent throughput. LEDBAT (RFC 6817) does the same with one-way delays;
round trips suffice here, because our own bodies fill the link.

Once the capacity has been measured (`capacity.py`), the rate stays near it, and bulk bodies such as
states leave only as fast as the link drains. They then build no queue in front of a round's bodies.

The caller owns clock and sockets, and waits for `wait_s` before it writes.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf

from p2pdiloco.protocol.capacity import CAPACITY_MAX

DELAY_S = 0.15
"""This is above a busy machine's jitter, and far below the 3 s timeout of a member."""
HEADROOM = 0.75
"""Bodies get this share of the measured capacity; the rest is for messages and the backlog."""
GROWTH_MIN, GROWTH_MAX, GROWTH_S = 0.005, 0.05, 30.0
"""The rate's relative growth per second while the bucket limits and nothing queues. It starts
slowly, since the link was saturated at little more, and speeds up over `GROWTH_S`."""
RATE_MIN = 16 * 1024.0
"""Bytes per second; slower than this a peer would give up (`exchange.BYTES_PER_S_MIN`)."""
BURST_S = 0.25
"""The bucket holds what leaves in so much time."""
WRITE_S = 0.1
"""With writes this short, each of 100 concurrent bodies moves within the receiver's 10 s timeout.
"""
MEASURED_S = 3.0
"""Throughput is measured over this long, and a new rate gets as long to take effect."""
TRIPS = 3
"""Several round trips are judged together, because one delay may be the peer's."""
TRIPS_KEPT_S = 5.0
"""Older ones say nothing of the link as it is now."""
BEST_KEPT_S = 300.0
"""The best round trip to a peer is looked for among those of five minutes: routes change."""
BEST_MAX_S = 0.5
"""A longer round trip is no baseline: the link was saturated from the start."""
PEERS_MAX = 256

LIGHT_SHARE = 0.5
"""While bodies use less of the link than this, a short delay is due to a burst or a busy CPU."""
CAPACITY_ASSUMED = 256 * 1024.0
"""This decides what is light use of a link that was never measured or full."""
DANGEROUS_S = 1.0
"""A delay this long threatens heartbeats, so it lowers the rate even if little is sent."""
RECOVERY = 1.5
"""A rate far below the measured capacity grows by this factor each second that nothing queues."""
BULK_SHARE = 0.9
"""Bulk bodies fill the link up to this share of its measured capacity."""
BULK_WRITE_S, BULK_WAIT_MAX_S = 0.025, 0.25
"""One bulk write takes this much of the link, and waits at most this long. Bulk bodies therefore
keep a tenth of the link, and each of 40 moves within the receiver's 10 s timeout."""


@dataclass(slots=True)
class _Best:
    """The shortest round trip to a peer, and when it was seen."""

    took_s: float
    at: float


@dataclass
class Uplink:
    """`rate` in bytes per second; None as long as the link was never full."""

    rate: float | None = None
    carried: float | None = None
    """The throughput in bytes per second when the link was last saturated."""
    _tokens: float = 0.0
    _filled_at: float = 0.0
    _held_back: bool = False
    _looked_at: float = -inf
    _lowered_at: float = -inf
    _sent: deque[tuple[float, int]] = field(default_factory=deque)
    _best: dict[str, _Best] = field(default_factory=dict)
    """The peer that answered last comes last."""
    _delays: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=TRIPS))
    """When a message was answered, and how much later than the best one to that peer."""
    capacity: float | None = None
    """The measured capacity in bytes per second, in runs that measure it."""
    allowed: float | None = None
    """What a person's upload cap leaves for bodies. `upload_cap.py` enforces it."""
    _prompt_at: float = -inf
    """When a message was last answered without delay."""
    _drained_at: float = -inf
    """When the link will have carried all that was written."""
    _is_probing: bool = False
    _probe_is_alone: bool = False

    # ---------------------------------------------------------------- probes

    @contextmanager
    def probing(self, alone: bool) -> Iterator[None]:
        """Makes bulk bodies yield to a probe, or all if `alone`. Its delays are disregarded."""
        self._is_probing, self._probe_is_alone = True, alone
        try:
            yield
        finally:
            self._is_probing = self._probe_is_alone = False
            self._delays.clear()

    def measured(self, capacity: float) -> None:
        """Takes a measurement, which replaces what delays have suggested."""
        self.capacity = capacity
        if self.rate is not None:
            self.carried = capacity
            self.rate = max(RATE_MIN, BULK_SHARE * capacity) if capacity < CAPACITY_MAX else None

    def allow(self, allowed: float | None) -> None:
        """Takes a new upload cap, and forgets what was measured under the old one."""
        if allowed != self.allowed:
            self.allowed = allowed
            self.rate = self.carried = self.capacity = None

    # ---------------------------------------------------------------- bodies that yield

    def must_yield(self, is_bulk: bool) -> bool:
        """Whether a body takes turns with others, by `yield_bytes` and `yield_s`."""
        is_paced = self.capacity is not None and self._drain_rate() < inf
        return is_paced and (is_bulk or self._probe_is_alone)

    def yield_bytes(self, most: int) -> int:
        """How much to write in one turn."""
        return int(min(most, self._drain_rate() * BULK_WRITE_S))

    def yield_s(self, since: float, now: float) -> float:
        """How long a write, first in line `since` then, waits before it asks again; 0 to go."""
        free_at = inf if self._is_probing else self._drained_at - BULK_WRITE_S
        return max(0.0, min(free_at, since + BULK_WAIT_MAX_S) - now)

    def _drain_rate(self) -> float:
        if self.capacity is None or self.capacity >= CAPACITY_MAX:
            return self.rate or inf
        return min(self.rate or inf, max(RATE_MIN, BULK_SHARE * self.capacity))

    # ---------------------------------------------------------------- bodies

    def write_bytes(self, most: int) -> int:
        """How much to write at once."""
        return int(min(most, min(self.rate or inf, self.allowed or inf) * WRITE_S))

    def wait_s(self, num_bytes: int, now: float) -> float:
        """Takes so many bytes out of the bucket; they may leave after as many seconds."""
        self._sent.append((now, num_bytes))
        self._forget(now)
        drained_at = max(self._drained_at, now) + num_bytes / self._drain_rate()
        self._drained_at = min(drained_at, now + MEASURED_S)
        if self.rate is None:
            return 0.0
        grown = self._tokens + self.rate * (now - self._filled_at)
        self._tokens = min(grown, self.rate * BURST_S) - num_bytes
        self._filled_at = now
        if self._tokens >= 0:
            return 0.0
        self._held_back = True
        return -self._tokens / self.rate

    # ---------------------------------------------------------------- messages

    def round_trip(self, peer: str, took_s: float, now: float) -> None:
        """A message to `peer` was answered, or given up after so long."""
        best = self._best.pop(peer, None)
        if best is None or took_s <= best.took_s or now > best.at + BEST_KEPT_S:
            best = _Best(min(took_s, BEST_MAX_S), now)
        self._best[peer] = best
        if len(self._best) > PEERS_MAX:
            del self._best[next(iter(self._best))]
        self._delays.append((now, took_s - best.took_s))
        if took_s - best.took_s <= DELAY_S:
            self._prompt_at = now
        if now >= self._looked_at + 1.0 and not self._is_probing:
            self._adapt(now)
            self._looked_at = now

    def delay_s(self, now: float) -> float:
        """Returns the queueing delay: the least of the newest, since a peer may itself be slow."""
        delays = [delay_s for at, delay_s in self._delays if at > now - TRIPS_KEPT_S]
        return min(delays) if len(delays) == TRIPS else 0.0

    def sent_per_s(self, now: float) -> float:
        """Returns the recent throughput of bodies in bytes per second."""
        self._forget(now)
        return sum(num for _, num in self._sent) / MEASURED_S

    def _forget(self, now: float) -> None:
        while self._sent and self._sent[0][0] < now - MEASURED_S:
            self._sent.popleft()

    def _adapt(self, now: float) -> None:
        if self.delay_s(now) <= DELAY_S:
            self._grow(now)
        elif now >= self._lowered_at + MEASURED_S and self._is_saturated(now):
            self._lower(now)
        self._held_back = False

    def _is_saturated(self, now: float) -> bool:
        """Whether our own bodies explain the delay."""
        sent = self.sent_per_s(now)
        if sent <= RATE_MIN:
            return False
        if sent >= LIGHT_SHARE * (self.rate or self.capacity or CAPACITY_ASSUMED):
            return True
        lasts, is_dangerous = now >= self._prompt_at + MEASURED_S, self.delay_s(now) > DANGEROUS_S
        return (lasts and is_dangerous) if self.capacity else (lasts or is_dangerous)

    def _lower(self, now: float) -> None:
        carried = min(self.sent_per_s(now), self.rate or inf)
        if self.capacity and self.delay_s(now) <= DANGEROUS_S:
            # The average of bursts is less than what the link carries.
            at_least = min(self.capacity, max(self.rate or inf, LIGHT_SHARE * self.capacity))
            carried = max(carried, at_least)
        self.carried = carried
        self.rate = min(self.rate or inf, max(RATE_MIN, HEADROOM * carried))
        self._tokens, self._filled_at, self._lowered_at = 0.0, now, now

    def _grow(self, now: float) -> None:
        if self.rate is None:
            return
        capacity = self.capacity or 0.0
        if self.rate < LIGHT_SHARE * capacity:
            self.rate = min(RECOVERY * self.rate, LIGHT_SHARE * capacity)
        elif self._held_back or self.rate < BULK_SHARE * capacity:
            share = min(1.0, (now - self._lowered_at) / GROWTH_S)
            self.rate *= 1.0 + GROWTH_MIN + share * (GROWTH_MAX - GROWTH_MIN)
