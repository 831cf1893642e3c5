"""Measures the uplink's capacity, which a run's small payloads do not reveal.

A `Probe` times uploads of growing size to one peer. A slow peer, a relay or a busy CPU can only
make the link look slower, so the `CapacityMeter` takes the best of several probes as one
measurement, before it changes its estimate. The meter also decides when to probe, and which peer,
and keeps the probes' bytes within a budget.

A traffic shaper, such as a provider's, lets a first burst of bytes through faster than the link's
lasting rate, so a probe must outlast it. `uplink.py` paces large HTTP bodies by the result.

A probe to one peer cannot show more than that peer's downlink. A relay needs to know more, because
it serves many peers. It therefore splits each upload among several, whose downlinks add up.

The caller owns the clock and the sockets. Rates are in bytes per second.
"""

import random
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, inf

CAPACITY_MAX = 16e6
"""Faster links are reported as this rate.

Short uploads cannot show more, and elections ignore it.
"""
UPLOADS_KIB = (4, 8, 8, 16, 16, 32, 64, 128, 256, 448, 1024, 2048)
"""The sizes of a probe's uploads.

The first takes 0.27 s at 120 kbit/s, and the last 0.17 s at 100 Mbit/s. They grow slowly at first,
so that the upload which outlasts a traffic shaper's burst does not time out on a very slow link.
Their sum is less than twice the last, which is what a receiver allows for one probe.
"""
UPLOAD_BYTES_MAX = UPLOADS_KIB[-1] << 10
BURST_RATIO = 1.25
"""If the previous upload was this much faster than the timed one, the timed one is repeated.

A traffic shaper's burst may have reached into it.
"""
BURST_BYTES_MAX = 256 << 10
"""A larger upload is not repeated, because the rest of a burst hardly affects it."""
OTHERS_MAX = 0.2
"""The node's other writes count for at most this share of an upload, as not all are ahead of it."""
PINGS = 3
"""The number of empty uploads that measure the round trip. The first may open a connection."""
ROUND_TRIP_MAX_S = 0.7
"""The longest round trip that is subtracted from an upload's time.

Otherwise a peer that answers pings late could make any link look fast.
"""
LONG_ENOUGH_S = 0.25
"""An upload of this duration stands out from jitter. A long path needs more."""
LONG_ENOUGH_MAX_S = 0.65
"""The most that any path needs. An upload twice as long still endangers no heartbeat."""
WIDTH_MAX = 16
"""The most peers in one probe. Downlinks of 8 Mbit/s then add up to `CAPACITY_MAX`."""

PROBES_MAX = 3
"""A new estimate is the best of this many probes."""
PROBE_GAP_S = 1.0
"""The pause between two probes, in which bodies and messages catch up."""
TOLERANCE = (0.87, 1.12)
"""A result between these multiples of the estimate confirms the estimate.

Noise thus changes neither plans nor elections. Most noise makes a link look slower.
"""
TOLERANCE_FAST = (0.75, 1.25)
"""The tolerance for a link so fast that even the largest upload is too short to be timed well."""
PAUSE_S = 15.0
"""The first pause between measurements. It grows while they confirm the estimate."""
EARLY_S = 90.0
"""For this long after the first probe, that pause does not grow by `PAUSE_GROWTH`."""
PAUSE_GROWTH = 3.0
PAUSE_MAX_S = 7200.0
BUSY_SHARE = 0.02
"""A probe fills the link and its queue.

Once the estimate is confirmed, even the early probes take no more than this share of the time.
"""

BUDGET_PER_S = 4e6 / 3600
"""In the long run, probes take at most 4 MB an hour."""
BUDGET_SHARE = 0.005
"""In the long run, probes also take at most this share of the link."""
BODIES_SHARE = 0.02
"""Beyond that, probes may take this share of the bodies sent, so a busy link is watched closely."""
CREDIT_S = 8 * 3600.0
"""No measurement begins while the budget of this much time is spent in advance."""
ROUTINE_CREDIT_S = 4 * 3600.0
"""The same for a measurement that is not urgent, which leaves room for one that is."""
LOW_SHARE = 0.5
"""An estimate below this share of the highest one is urgent to check: a busy CPU may explain it."""


@dataclass(slots=True)
class Probe:
    """A series of growing uploads to one peer, until one takes long enough to be timed.

    Starting small keeps the queue short on a link that has just become slower. The early uploads
    also open TCP's window, and use up the burst that a traffic shaper allows.
    """

    peer: str
    next_bytes: int | None = 0
    """The size of the next upload, which is 0 for a ping, or None when the probe is over."""
    rate: float | None = None
    """The result, unless the probe failed."""
    sent_bytes: int = 0
    round_trip_s: float = ROUND_TRIP_MAX_S
    """The shortest known round trip. The caller may know one, as all pings may be queued."""
    receivers: list[str] = field(default_factory=list)
    """The peers that share the next upload: `peer`, and further ones if this node is a relay."""
    _trips_s: dict[str, float] = field(default_factory=dict)
    _num_pings: int = 0
    _sizes_kib: list[int] = field(default_factory=lambda: list(UPLOADS_KIB))
    _last_rate: float = 0.0
    _other_bytes: float = 0.0
    _is_repeat: bool = False

    def answered(self, took_s: float, other_bytes: float = 0.0) -> None:
        """Records that the peer has confirmed the upload of `next_bytes`, after `took_s`.

        The node wrote `other_bytes` in the meantime. They queued behind this upload, and so are
        ahead of the next.
        """
        size = self.next_bytes
        assert size is not None
        self.sent_bytes += size
        sending_s = took_s - self.round_trip_s
        self.round_trip_s = min(self.round_trip_s, took_s)
        ahead_bytes = min(OTHERS_MAX * size, self._other_bytes)
        self._other_bytes = other_bytes
        if size:
            self._timed(size, ahead_bytes, sending_s)
        else:
            self._num_pings += 1
            self.next_bytes = self._sizes_kib.pop(0) << 10 if self._num_pings == PINGS else 0

    def answered_by(self, took_s: Mapping[str, float], other_bytes: float = 0.0) -> None:
        """Records when each receiver confirmed its equal piece of `next_bytes`.

        Receivers that are not in `took_s` are dropped. When the k-th receiver was done, the link
        had carried k pieces. The k that gives the highest rate counts, so that a slow peer hides
        nothing. The first half is left out, because a shaper's burst may have carried it.
        """
        num_pieces = len(self.receivers)
        self.receivers = list(took_s)
        trips = self._trips_s
        trips |= {peer: min(trips.get(peer, ROUND_TRIP_MAX_S), s) for peer, s in took_s.items()}
        if not took_s:
            self.failed()
        elif num_pieces == 1 or not self.next_bytes:
            self.answered(min(took_s.values()), other_bytes)
        else:
            sending_s = sorted(s - trips[peer] for peer, s in took_s.items())
            # Each entry is the time that all pieces would take at the rate of the first k.
            wholes_s = [s * num_pieces / k for k, s in enumerate(sending_s, 1)]
            whole_s = min(wholes_s[(len(wholes_s) - 1) // 2 :])
            self.answered(self.round_trip_s + whole_s, other_bytes)

    def _timed(self, size: int, ahead_bytes: float, sending_s: float) -> None:
        """Chooses the next upload after one that took `sending_s`, or ends the probe.

        `ahead_bytes` are the node's other writes that the link had to carry first. `sending_s`
        excludes the round trip.
        """
        carried = size + ahead_bytes
        rate = min(CAPACITY_MAX, carried / sending_s) if sending_s > 0 else CAPACITY_MAX
        # The largest upload is skipped if the one before it already shows the highest rate.
        largest = UPLOAD_BYTES_MAX // 2 if rate == CAPACITY_MAX else UPLOAD_BYTES_MAX
        had_burst = self._last_rate > BURST_RATIO * rate and size <= BURST_BYTES_MAX
        was_repeat = self._is_repeat
        self._is_repeat = False
        self._last_rate = rate
        if size < largest and sending_s < self._long_enough_s() / (2 if was_repeat else 1):
            self.next_bytes = self._sizes_kib.pop(0) << 10
        elif had_burst and not was_repeat:
            self._is_repeat = True
            self.next_bytes = min(size, ceil(2 * self._long_enough_s() * rate))
        else:
            self.rate = rate
            self.next_bytes = None

    def failed(self) -> None:
        """Ends the probe after a refused or timed-out upload, which says nothing about our link."""
        self.sent_bytes += self.next_bytes or 0
        self.next_bytes = None

    def _long_enough_s(self) -> float:
        """Returns the shortest upload whose time counts.

        On a long path, slow start or lost packets alone cost several round trips.
        """
        return min(LONG_ENOUGH_MAX_S, LONG_ENOUGH_S + 5 * self.round_trip_s)


@dataclass(slots=True)
class CapacityMeter:
    """Schedules probes, and turns their results into a steady estimate."""

    rng: random.Random
    estimate: float = 0.0
    """The capacity to announce, or 0 until it is known. It changes only beyond `TOLERANCE`."""
    latest: float = 0.0
    """The rate that paces bodies: the estimate, or the best probe until there is one."""
    _probes: list[Probe] = field(default_factory=list)
    """The probes of the current measurement."""
    _best_peer: str | None = None
    _highest: float = 0.0
    _started_at: float = inf
    _probed_at: float = -inf
    _pause_s: float = PAUSE_S
    _alarm_pause_s: float = PROBE_GAP_S
    """The pause while messages queue. It grows with each false alarm."""
    _paid_at: float = -inf
    """The time at which the budget will have covered all probes so far."""

    @property
    def is_in_doubt(self) -> bool:
        """Whether a probe has disagreed with the estimate, and more are to follow."""
        return any(probe.rate for probe in self._probes)

    def restarted(self) -> CapacityMeter:
        """Returns a meter that measures anew at once, and keeps this one's debt to the budget."""
        return CapacityMeter(self.rng, _paid_at=self._paid_at)

    def bodies_sent(self, num_bytes: int) -> None:
        """Adds `BODIES_SHARE` of these bytes to the budget."""
        self._paid_at -= BODIES_SHARE * num_bytes / BUDGET_PER_S

    def is_due(self, now: float, messages_queue: bool) -> bool:
        """Returns whether to probe now. Messages that queue are a reason to probe early."""
        waited_s = now - self._probed_at
        if self._probes:
            return waited_s >= PROBE_GAP_S
        is_first = self._probed_at == -inf
        is_urgent = messages_queue or self.estimate <= LOW_SHARE * self._highest
        credit_s = CREDIT_S if is_urgent else ROUTINE_CREDIT_S
        if self._paid_at > now + credit_s and not is_first:
            return False
        return waited_s >= self._pause_s or (messages_queue and waited_s >= self._alarm_pause_s)

    def begin(
        self, peers: Sequence[str], direct: Collection[str], now: float, width: int = 1
    ) -> Probe:
        """Starts a probe to one of `peers`.

        It prefers a peer that this measurement has not probed yet, then one with a `direct`
        connection, then the best one of last time. Further direct peers join it, up to `width`.
        """
        self._started_at = min(self._started_at, now)
        # Only queueing messages start a measurement this early. It counts as a false alarm unless
        # it changes the estimate, in which case `_conclude` resets the pause.
        if not self._probes and now < self._probed_at + self._pause_s:
            self._alarm_pause_s = max(PAUSE_S, PAUSE_GROWTH * self._alarm_pause_s)
        asked = [probe.peer for probe in self._probes]
        shuffled = self.rng.sample(peers, len(peers))
        peer = min(shuffled, key=lambda p: (p in asked, p not in direct, p != self._best_peer))
        others = [other for other in shuffled if other in direct and other != peer]
        return Probe(peer, receivers=[peer, *others][:width])

    def discard(self, probe: Probe, now: float) -> None:
        """Charges a probe whose link has changed meanwhile, and drops its measurement."""
        self._charge(probe, now)
        self._probes.clear()

    def finish(self, probe: Probe, now: float) -> None:
        """Records a finished probe, charges it to the budget, and may end the measurement.

        The measurement ends once its best probe confirms the estimate or shows `CAPACITY_MAX`, or
        after `PROBES_MAX` probes.
        """
        self._charge(probe, now)
        self._probes.append(probe)
        best = max(self._probes, key=lambda each: each.rate or 0.0)
        rate = best.rate or 0.0
        if not self.estimate:
            self.latest = rate
        if self._confirms(rate) or rate == CAPACITY_MAX or len(self._probes) == PROBES_MAX:
            self._conclude(best, now)

    def _confirms(self, rate: float) -> bool:
        """Returns whether there is an estimate, and `rate` is within its tolerance."""
        is_fast = self.estimate * LONG_ENOUGH_MAX_S > UPLOAD_BYTES_MAX
        low, high = TOLERANCE_FAST if is_fast else TOLERANCE
        return low * self.estimate < rate < high * self.estimate

    def _conclude(self, best: Probe, now: float) -> None:
        """Ends the measurement: updates the estimate, and chooses the pause until the next."""
        self._probes.clear()
        if best.rate is None:
            self._pause_s = PAUSE_S
            return
        self._best_peer = best.peer
        if not self._confirms(best.rate):
            self.estimate = best.rate
            self._highest = max(self._highest, best.rate)
            self._pause_s = PAUSE_S
            self._alarm_pause_s = PROBE_GAP_S
        elif now < self._started_at + EARLY_S:
            self._pause_s = max(PAUSE_S, best.sent_bytes / self.estimate / BUSY_SHARE)
        else:
            longest_s = min(2 * self._cost_s(best), PAUSE_MAX_S)  # Half the budget is for changes.
            self._pause_s = min(PAUSE_GROWTH * self._pause_s, longest_s)
        self.latest = self.estimate
        self._alarm_pause_s = min(self._alarm_pause_s, self._pause_s / 2)

    def _charge(self, probe: Probe, now: float) -> None:
        self._probed_at = now
        self._paid_at = max(self._paid_at, now) + self._cost_s(probe)

    def _cost_s(self, probe: Probe) -> float:
        """Returns the time in which the budget pays for the probe."""
        rate = max(self.estimate, probe.rate or 0.0) or CAPACITY_MAX
        return probe.sent_bytes / min(BUDGET_PER_S, BUDGET_SHARE * rate)
