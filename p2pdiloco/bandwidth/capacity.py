"""Keeps a steady estimate of the uplink's capacity, which a run's small payloads do not reveal.

A slow peer, a relay or a busy CPU can only make the link look slower. A *measurement* is therefore
the best of up to three probes (`probe.py`) to different peers. If it is close to the estimate, it
confirms that. Otherwise it replaces it.

`CapacityMeter` holds the estimate. It begins a measurement when its schedule has one due, and its
budget has the bytes for it. The caller owns the clock. Rates are in bytes per second.

*Bodies* are the node's large uploads, such as contributions. *Messages* are its small ones, such as
heartbeats, whose delay shows that the link has become slower.
"""

import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from math import inf

from p2pdiloco.bandwidth.probe import CAPACITY_MAX, LONG_ENOUGH_MAX_S, UPLOAD_BYTES_MAX, Probe

PROBES_MAX = 3
"""The most probes in one measurement."""
TOLERANCE = (0.87, 1.12)
"""A rate between these multiples of the estimate confirms it, so that noise changes no plan."""
TOLERANCE_FAST = (0.75, 1.25)
"""The tolerance for a link so fast that even the largest upload is too short to be timed well."""

PROBE_GAP_S = 1.0
"""The pause between two probes, in which bodies and messages catch up."""
PAUSE_S = 15.0
"""The pause after a measurement that has not confirmed the estimate."""
PAUSE_GROWTH = 3.0
"""A pause grows by this factor with each measurement that has brought no news."""
EARLY_S = 90.0
"""For this long after the first probe, the link is watched closely, whatever the results."""
BUSY_SHARE = 0.02
"""A probe fills the link, so even those early ones take no more than this share of the time."""

BUDGET_PER_S = 4e6 / 3600
BUDGET_SHARE = 0.005
"""In the long run, probes take at most 4 MB an hour, and at most this share of the link."""
BODIES_SHARE = 0.02
"""Beyond that, probes may take this share of the bodies sent, so a busy link is watched closely."""
CREDIT_S = 8 * 3600.0
"""The budget of this much time may be spent in advance."""


@dataclass(slots=True)
class _Schedule:
    """Spaces the measurements out for as long as they confirm the estimate.

    Messages that queue are an *alarm*, which brings a measurement forward. Alarms have a pause of
    their own, which grows with each one that turns out false.
    """

    probed_at: float = -inf
    """When the last probe has ended."""
    _started_at: float = inf
    _pause_s: float = PAUSE_S
    _alarm_pause_s: float = PROBE_GAP_S

    def is_due(self, now: float, is_alarm: bool) -> bool:
        waited_s = now - self.probed_at
        return waited_s >= self._pause_s or (is_alarm and waited_s >= self._alarm_pause_s)

    def began(self, now: float) -> None:
        """Notes a measurement's start.

        One that an alarm has brought forward lengthens the alarms' pause, as if the alarm were
        false. `changed` undoes that if it was right.
        """
        self._started_at = min(self._started_at, now)
        if now < self.probed_at + self._pause_s:
            self._alarm_pause_s = max(PAUSE_S, PAUSE_GROWTH * self._alarm_pause_s)

    def failed(self) -> None:
        self._pause_s = PAUSE_S

    def changed(self) -> None:
        self._pause_s = PAUSE_S
        self._alarm_pause_s = PROBE_GAP_S

    def confirmed(self, now: float, busy_s: float, cost_s: float) -> None:
        """Lengthens the pause, after a probe that filled the link for `busy_s`.

        The budget earns that probe in `cost_s`. The pause stops growing at twice that, which leaves
        half of the budget for changes.
        """
        if now < self._started_at + EARLY_S:
            self._pause_s = max(PAUSE_S, busy_s / BUSY_SHARE)
        else:
            self._pause_s = min(PAUSE_GROWTH * self._pause_s, 2 * cost_s)
        self._alarm_pause_s = min(self._alarm_pause_s, self._pause_s / 2)


@dataclass(slots=True)
class _Budget:
    """Limits the probes' bytes, like a token bucket that may go into debt.

    The node earns bytes at a steady rate. The debt is kept as the time when it will be paid off,
    which may lie at most `CREDIT_S` ahead when a measurement begins.
    """

    _paid_at: float = -inf
    """When all probes so far will have been earned."""

    def allows(self, now: float, is_urgent: bool) -> bool:
        """Returns whether a measurement may begin. Half of the credit is kept for urgent ones."""
        return self._paid_at <= now + (CREDIT_S if is_urgent else CREDIT_S / 2)

    def spend(self, cost_s: float, now: float) -> None:
        self._paid_at = max(self._paid_at, now) + cost_s

    def earn(self, body_bytes: int) -> None:
        self._paid_at -= BODIES_SHARE * body_bytes / BUDGET_PER_S

    @staticmethod
    def cost_s(num_bytes: int, capacity: float) -> float:
        """Returns the time in which a link of this capacity earns the bytes."""
        return num_bytes / min(BUDGET_PER_S, BUDGET_SHARE * capacity)


@dataclass(slots=True)
class CapacityMeter:
    """Estimates the capacity. Whenever it `is_due`, its caller runs a probe from `begin`."""

    rng: random.Random
    estimate: float = 0.0
    """The capacity to announce, or 0 until it is known."""
    latest: float = 0.0
    """The rate that paces bodies: the estimate, or the best probe until there is one."""
    _probes: list[Probe] = field(default_factory=list)
    """The probes of the measurement that is under way."""
    _best_peer: str | None = None
    _highest_estimate: float = 0.0
    _schedule: _Schedule = field(default_factory=_Schedule)
    _budget: _Budget = field(default_factory=_Budget)

    @property
    def is_in_doubt(self) -> bool:
        """Whether a probe has disagreed with the estimate, and more are to follow."""
        return any(probe.rate for probe in self._probes)

    def restarted(self) -> CapacityMeter:
        """Returns a meter to replace this one, which measures anew at once but keeps the debt."""
        return CapacityMeter(self.rng, _budget=self._budget)

    def bodies_sent(self, num_bytes: int) -> None:
        self._budget.earn(num_bytes)

    def is_due(self, now: float, messages_queue: bool) -> bool:
        """Returns whether to probe now. The first measurement needs no budget."""
        if self._schedule.probed_at == -inf:
            return True
        if self._probes:
            return now - self._schedule.probed_at >= PROBE_GAP_S
        has_slumped = self.estimate <= self._highest_estimate / 2  # A busy CPU may explain that.
        is_affordable = self._budget.allows(now, is_urgent=messages_queue or has_slumped)
        return is_affordable and self._schedule.is_due(now, is_alarm=messages_queue)

    def begin(
        self, peers: Sequence[str], direct: Collection[str], now: float, width: int = 1
    ) -> Probe:
        """Starts a probe to one of `peers`.

        It prefers a peer that this measurement has not probed yet, then one with a `direct`
        connection, then the best one of last time. Further direct peers join it, up to `width`.
        """
        if not self._probes:
            self._schedule.began(now)
        probed = [probe.peer for probe in self._probes]
        shuffled = self.rng.sample(peers, len(peers))
        peer = min(shuffled, key=lambda p: (p in probed, p not in direct, p != self._best_peer))
        others = [other for other in shuffled if other in direct and other != peer]
        return Probe(peer, receivers=[peer, *others][:width])

    def finish(self, probe: Probe, now: float) -> None:
        """Takes a probe's result. The measurement ends early if no more probes could change it."""
        self._charge(probe, now)
        self._probes.append(probe)
        best = max(self._probes, key=lambda each: each.rate or 0.0)
        rate = best.rate or 0.0
        if self._confirms(rate) or rate == CAPACITY_MAX or len(self._probes) == PROBES_MAX:
            self._probes.clear()
            self._conclude(best, now)
        self.latest = self.estimate or rate

    def discard(self, probe: Probe, now: float) -> None:
        """Charges a probe whose link has changed meanwhile, and drops its measurement."""
        self._charge(probe, now)
        self._probes.clear()

    def _conclude(self, best: Probe, now: float) -> None:
        if best.rate is None:
            self._schedule.failed()
            return
        self._best_peer = best.peer
        if self._confirms(best.rate):
            self._schedule.confirmed(now, best.sent_bytes / self.estimate, self._cost_s(best))
        else:
            self.estimate = best.rate
            self._highest_estimate = max(self._highest_estimate, best.rate)
            self._schedule.changed()

    def _confirms(self, rate: float) -> bool:
        """Returns whether there is an estimate, and `rate` is within its tolerance."""
        is_fast = self.estimate * LONG_ENOUGH_MAX_S > UPLOAD_BYTES_MAX
        low, high = TOLERANCE_FAST if is_fast else TOLERANCE
        return low * self.estimate < rate < high * self.estimate

    def _charge(self, probe: Probe, now: float) -> None:
        self._schedule.probed_at = now
        self._budget.spend(self._cost_s(probe), now)

    def _cost_s(self, probe: Probe) -> float:
        capacity = max(self.estimate, probe.rate or 0.0) or CAPACITY_MAX
        return _Budget.cost_s(probe.sent_bytes, capacity)
