"""Paces large HTTP bodies, so that control messages do not queue behind them.

Until the link is measured, a token bucket limits the bodies, such as contributions and merges.
Control messages, such as heartbeats, are small and do not wait for it.

The uplink's capacity may change, so the bucket's rate follows the round trips of our own messages.
While they stay within `DELAY_S` of the best round trip, the rate grows. Once they do not, the link
is saturated, and the rate is set below the recent throughput. LEDBAT (RFC 6817) does the same with
one-way delays. Round trips are enough here, because it is our own bodies that fill the link.

Once `capacity.py` has measured the link, bodies take short turns on it, and leave only as fast as
the link drains. The router's queue then stays short for everybody who shares it. Bulk transfers,
such as snapshots, take the turns that the bodies of rounds leave free. A slow link cannot be kept
that responsive, so there a small payload leaves at once.

The caller owns the clock and the sockets, and waits for `wait_s` before it writes.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf

from p2pdiloco.bandwidth.distance import Distances
from p2pdiloco.bandwidth.probe import CAPACITY_MAX

DELAY_S = 0.15
"""The queueing delay that counts as saturation.

It is above a busy machine's jitter, and far below the 3 s after which a member times out.
"""
PACED_DELAY_S = 0.04
"""Replaces `DELAY_S` on a measured link, where bodies should queue for only `QUEUE_S`."""
PACED_HEADROOM = 0.9
"""A delay between those two limits lowers the rate only to this share, since it may be jitter."""
HEADROOM = 0.75
"""After saturation, bodies get this share of the throughput.

The rest is for messages and backlog.
"""
GROWTH_MIN = 0.005
"""The rate's relative growth per second while the bucket holds bodies back and nothing queues.

Growth starts this slowly, because the link was saturated at little more than the current rate.
"""
GROWTH_MAX = 0.05
GROWTH_S = 30.0
"""The growth speeds up to `GROWTH_MAX` over this long."""
RATE_MIN = 16 * 1024.0
"""The lowest rate in bytes per second to which delays push it, or half the link if that is less."""
BURST_S = 0.25
"""The bucket holds the bytes that leave in this much time."""
WRITE_S = 0.1
"""A write lasts this long, so that each of 100 concurrent bodies moves within its 10 s timeout."""
MEASURED_S = 3.0
"""Throughput is measured over this long, and a new rate gets as long to take effect."""
TRIPS = 3
"""This many round trips are judged together, because a single delay may be the peer's fault."""
TRIPS_KEPT_S = 5.0
"""Older round trips say nothing about the link as it is now."""
BEST_KEPT_S = 300.0
"""The best round trip to a peer is forgotten after this long, because routes change."""
BEST_MAX_S = 0.5
"""A longer round trip is not taken as a peer's best, unless pings to it take as long.

It means that the link was full.
"""
PEERS_MAX = 256
UNANSWERED_S = 30.0
"""The rate is forgotten once no message has been answered for this long.

The members are then gone, so their timeouts say nothing about the link, and no answer would ever
raise the rate for a newcomer that is still downloading.
"""

LIGHT_SHARE = 0.5
"""While bodies use less than this share of the link, a short delay is blamed on a burst or CPU."""
CAPACITY_ASSUMED = 256 * 1024.0
"""The capacity by which light use is judged, on a link that was never measured or saturated."""
DANGEROUS_S = 1.0
"""A delay this long threatens heartbeats, so it lowers the rate even if little is sent."""
RECOVERY = 1.5
"""A rate far below the measured capacity grows by this factor each second that nothing queues."""
BODY_SHARE = 0.9
"""Bodies fill the link up to this share of its measured capacity."""
TURN_S = 0.015
"""One turn takes this much of the link's time."""
TURN_BYTES_MIN = 1400
"""A turn is at least one packet."""
QUEUE_S = 0.025
"""A round's write leaves when the queue ahead of it is this short.

A timer may then be this late without idling the link. Including the write itself, the queue stays
below 50 ms, which is the most that we want to add to the pings of others on this link.
"""
BULK_WAIT_TURNS = 10
"""A bulk write waits for at most this many turns, so bulk bodies keep a tenth of the link."""
PROBE_WAIT_MAX_S = 1.5
"""A write waits at most this long for a probe, or its receiver would ask another donor."""
SLOW_LINK = 100e3
"""A link is slow below 0.8 Mbit/s. One packet then outlasts a turn, and a few take 50 ms."""
SLOW_QUEUE_BYTES = 32 * 1024
SLOW_QUEUE_MAX_S = 2.0
"""On a slow link, the bodies of rounds may queue up to the lesser of these two limits."""


@dataclass(slots=True)
class _Best:
    """The shortest round trip to a peer, and when it was seen."""

    took_s: float
    at: float


@dataclass
class Uplink:
    """Paces bodies at `rate` bytes per second, which is None while the link was never full."""

    rate: float | None = None
    carried: float | None = None
    """The throughput in bytes per second when the link was last saturated."""
    _tokens: float = 0.0
    _filled_at: float = 0.0
    _held_back: bool = False
    """Whether the bucket has delayed a write since the rate was last adapted."""
    _looked_at: float = -inf
    """When the rate was last adapted."""
    _lowered_at: float = -inf
    _sent: deque[tuple[float, int]] = field(default_factory=deque)
    _best: dict[str, _Best] = field(default_factory=dict)
    """The best round trip to each peer; the peer that answered last comes last."""
    _delays: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=TRIPS))
    """For each recent message: when it was answered, and its delay beyond that peer's best."""
    capacity: float | None = None
    """The measured capacity in bytes per second, or our share of a relay's uplink if that is less.

    It is None in runs that do not measure it.
    """
    allowed: float | None = None
    """The rate that the user's upload cap leaves for bodies. `upload_cap.py` enforces it."""
    _prompt_at: float = -inf
    """When a message was last answered without delay."""
    _answered_at: float = inf
    """When a message was last answered, or else when the first one timed out."""
    _drained_at: float = -inf
    """When the link will have carried all that was written."""
    _is_probing: bool = False
    _measured: float | None = None
    _share: float = inf
    distances: Distances = field(default_factory=Distances, compare=False)
    """Tells which peers lie across this link."""
    sent_bytes: int = 0
    """The bytes of all bodies that have crossed this link."""

    # ---------------------------------------------------------------- probes

    @contextmanager
    def probing(self) -> Iterator[None]:
        """Makes bodies yield to a probe, and disregards the delays that the probe causes."""
        self._is_probing = True
        try:
            yield
        finally:
            self._is_probing = False
            self._delays.clear()

    def measured(self, capacity: float) -> None:
        """Takes a measured capacity, which replaces the rate that delays have suggested.

        A `rate` of None stays None, since `_drain_rate` applies the capacity by itself.
        """
        self._measured = capacity
        capacity = min(capacity, self._share)
        self.capacity = capacity
        if self.rate is not None:
            self.carried = capacity
            self.rate = BODY_SHARE * capacity if capacity < CAPACITY_MAX else None

    def keep_within(self, share: float) -> None:
        """Paces bodies as if the link carried no more than `share` bytes per second.

        That is this node's part of a relay's uplink; see `relay_share.py`. It takes effect once the
        link is measured.
        """
        if share != self._share:
            self._share = share
            if self._measured:
                self.measured(self._measured)

    def allow(self, allowed: float | None) -> None:
        """Takes a new upload cap, and forgets what was measured under the old one."""
        if allowed != self.allowed:
            self.allowed = allowed
            self.reset()

    def reset(self) -> None:
        """Forgets what probes and delays have shown."""
        self.rate = self.carried = self.capacity = self._measured = None

    # ---------------------------------------------------------------- bodies that yield

    def must_yield(self, is_bulk: bool) -> bool:
        """Returns whether a body must let others go first, using `yield_bytes` and `yield_s`."""
        return self._is_paced and (is_bulk or self._is_probing)

    def yield_bytes(self, most: int) -> int:
        """Returns the bytes to write in one turn."""
        return int(min(most, max(TURN_BYTES_MIN, self._drain_rate() * TURN_S)))

    def yield_s(self, since: float, now: float) -> float:
        """Returns how long a yielding write waits before it asks again, or 0 if it may go now.

        The write has been first in line from the time `since`.
        """
        turn_s = max(TURN_S, TURN_BYTES_MIN / self._drain_rate())
        if self._is_probing:
            return max(0.0, min(turn_s, since + PROBE_WAIT_MAX_S - now))
        return max(0.0, min(self._drained_at - TURN_S, since + BULK_WAIT_TURNS * turn_s) - now)

    @property
    def _is_paced(self) -> bool:
        """Whether the link is measured and has a finite rate, so that bodies can take turns."""
        return self.capacity is not None and self._drain_rate() < inf

    @property
    def _queue_s(self) -> float:
        """The longest queue, in seconds, that the bodies of rounds may build.

        It is unlimited if the upload cap is about as tight as the link, and so paces them by
        itself.
        """
        if not self.capacity or self.capacity > HEADROOM * (self.allowed or inf):
            return inf
        if self.capacity < SLOW_LINK:
            return min(SLOW_QUEUE_MAX_S, SLOW_QUEUE_BYTES / self.capacity)
        return QUEUE_S

    def _drain_rate(self) -> float:
        """Returns the bytes per second at which we assume that written bodies leave."""
        if self.capacity is None or self.capacity >= CAPACITY_MAX:
            return self.rate or inf
        return min(self.rate or inf, BODY_SHARE * self.capacity)

    # ---------------------------------------------------------------- bodies

    def write_bytes(self, most: int) -> int:
        """Returns how many of `most` bytes a body that need not yield writes at once."""
        if self._queue_s < inf:
            quarter_of_queue = self._drain_rate() * self._queue_s / 4
            return int(min(most, max(self.yield_bytes(most), quarter_of_queue)))
        return int(min(most, min(self.rate or inf, self.allowed or inf) * WRITE_S))

    def wait_s(self, num_bytes: int, now: float) -> float:
        """Books a write of `num_bytes`, and returns the seconds after which it may leave.

        Where the queue has a limit (`_queue_s`), the write waits until the queue ahead of it is
        that short. Otherwise the token bucket decides.
        """
        self.sent_bytes += num_bytes
        if now > self._answered_at + UNANSWERED_S:
            self.rate = None
        self._sent.append((now, num_bytes))
        self._forget(now)
        ahead_s = max(0.0, self._drained_at - now)
        self._drained_at = now + ahead_s + num_bytes / self._drain_rate()
        if self._queue_s < inf:
            return max(0.0, ahead_s - self._queue_s)
        self._drained_at = min(self._drained_at, now + MEASURED_S)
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

    def round_trip(
        self, peer: str, took_s: float, now: float, path_s: float = 0.0, is_answered: bool = True
    ) -> None:
        """Records that a message to `peer` was answered, or given up, after `took_s`.

        `path_s` is the shortest ping to that peer. At most once a second, this also adapts the
        rate.
        """
        if self.distances.bypasses_uplink(peer):
            return  # Its prompt answers would hide the uplink's queue.
        self._answered_at = now if is_answered else min(self._answered_at, now)
        best = self._best.pop(peer, None)
        if best is None or took_s <= best.took_s or now > best.at + BEST_KEPT_S:
            best = _Best(min(took_s, max(BEST_MAX_S, path_s)), now)
        self._best[peer] = best
        if len(self._best) > PEERS_MAX:
            del self._best[next(iter(self._best))]
        # A slow link is meant to have a queue, and one write adds a quarter to it (`write_bytes`).
        intended_s = 1.25 * self._queue_s if QUEUE_S < self._queue_s < inf else 0.0
        delay_s = max(0.0, took_s - best.took_s - intended_s)
        self._delays.append((now, delay_s))
        if delay_s <= DELAY_S:
            self._prompt_at = now
        if now >= self._looked_at + 1.0 and not self._is_probing:
            self._adapt(now)
            self._looked_at = now

    def best_round_trip_s(self, peer: str) -> float:
        """Returns the best round trip to the peer, or infinity if none is a valid baseline."""
        best = self._best.get(peer)
        return best.took_s if best and best.took_s < BEST_MAX_S else inf

    def delay_s(self, now: float) -> float:
        """Returns the queueing delay, beyond what a slow link is meant to have.

        It is the least of the newest delays, since a single peer may itself be slow.
        """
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
        """Raises the rate if messages are not delayed, and lowers it if our bodies delay them."""
        is_strict = self._is_paced and self._queue_s == QUEUE_S
        if self.delay_s(now) <= (PACED_DELAY_S if is_strict else DELAY_S):
            self._grow(now)
        elif now >= self._lowered_at + MEASURED_S and self._is_saturated(now):
            self._lower(now)
        self._held_back = False

    def _is_saturated(self, now: float) -> bool:
        """Returns whether our own bodies explain the delay.

        They do if they use much of the link. Under light use, the delay must have lasted and be
        dangerous. On a link that is not measured, either of the two is enough.
        """
        sent = self.sent_per_s(now)
        if sent <= self._rate_min:
            return False
        if sent >= LIGHT_SHARE * (self.rate or self.capacity or CAPACITY_ASSUMED):
            return True
        lasts = now >= self._prompt_at + MEASURED_S
        is_dangerous = self.delay_s(now) > DANGEROUS_S
        return (lasts and is_dangerous) if self.capacity else (lasts or is_dangerous)

    @property
    def _rate_min(self) -> float:
        return min(RATE_MIN, LIGHT_SHARE * (self.capacity or inf))

    def _lower(self, now: float) -> None:
        """Takes the recent throughput as what the link carries, and sets the rate below that."""
        carried = min(self.sent_per_s(now), self.rate or inf)
        if self.capacity and self.delay_s(now) <= DANGEROUS_S:
            # Bodies leave in bursts, so their mean throughput understates what the link carries.
            at_least = min(self.capacity, max(self.rate or inf, LIGHT_SHARE * self.capacity))
            carried = max(carried, at_least)
        self.carried = carried
        lowered = HEADROOM * carried
        if self.delay_s(now) <= DELAY_S:
            lowered = max(lowered, PACED_HEADROOM * self._drain_rate())
        self.rate = min(self.rate or inf, max(self._rate_min, lowered))
        self._tokens = 0.0
        self._filled_at = now
        self._lowered_at = now

    def _grow(self, now: float) -> None:
        """Raises the rate: quickly while it is far below the measured capacity, and then slowly.

        Beyond the bodies' share of that capacity, it grows only if the bucket has delayed a write.
        """
        if self.rate is None:
            return
        capacity = self.capacity or 0.0
        if self.rate < LIGHT_SHARE * capacity:
            self.rate = min(RECOVERY * self.rate, LIGHT_SHARE * capacity)
        elif self._held_back or self.rate < BODY_SHARE * capacity:
            share = min(1.0, (now - self._lowered_at) / GROWTH_S)
            self.rate *= 1.0 + GROWTH_MIN + share * (GROWTH_MAX - GROWTH_MIN)
