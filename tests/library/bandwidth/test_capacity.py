import random
from math import inf

import pytest

from p2pdiloco.bandwidth.capacity import BUDGET_PER_S, CREDIT_S, CapacityMeter
from p2pdiloco.bandwidth.probe import CAPACITY_MAX, WIDTH_MAX, Probe
from p2pdiloco.protocol.membership import SUSPECT_MIN_S

MBIT, HOUR = 125_000, 3600
DOWNLINKS = {"slow": 0.3 * MBIT, "fast": inf, "dead": 0.0}


class Link:
    """An uplink with a round trip of 80 ms and jitter, and a meter on it."""

    def __init__(self, mbit: float, burst_bytes: int = 0) -> None:
        self.burst_bytes = burst_bytes
        self.rate, self.rng = mbit * MBIT, random.Random(1)
        self.meter = CapacityMeter(self.rng)
        self.now = self.longest_s = 0.0
        self.estimates: set[float] = set()

    def run(self, seconds: float, messages_queue: bool = False) -> int:
        """Returns the bytes sent."""
        end, sent = self.now + seconds, 0
        while self.now < end:
            self.now += 1.0
            if self.meter.is_due(self.now, messages_queue):
                probe = self.meter.begin(list(DOWNLINKS), DOWNLINKS, self.now)
                self._carry(probe)
                self.meter.finish(probe, self.now)
                self.estimates.add(self.meter.estimate)
                sent += probe.sent_bytes
        return sent

    def _carry(self, probe: Probe) -> None:
        rate = min(self.rate * self.rng.uniform(0.9, 1.0), DOWNLINKS[probe.peer])
        if not rate:
            probe.failed()
        tokens = self.burst_bytes
        while (size := probe.next_bytes) is not None:
            took_s = self.rng.uniform(0.08, 0.1) + max(0, size - tokens) / rate
            tokens = max(0, tokens - size)
            self.now, self.longest_s = self.now + took_s, max(self.longest_s, took_s)
            probe.answered(took_s)


@pytest.mark.parametrize("messages_queue", [False, True])
@pytest.mark.parametrize("mbit", [0.5, 5.66, 20, 100])
def test_the_estimate_is_soon_right_then_steady_and_cheap(
    mbit: float, messages_queue: bool
) -> None:
    link = Link(mbit)
    link.run(10)
    assert link.meter.estimate == pytest.approx(link.rate, rel=0.3)
    link.run(2 * HOUR, messages_queue)
    assert link.run(10 * HOUR, messages_queue) / 10 < min(5e6, 0.01 * link.rate * HOUR)
    assert len(link.estimates - {0.0}) == 1


@pytest.mark.parametrize(("after_s", "messages_queue"), [(10, False), (80, False), (HOUR, True)])
def test_a_narrowed_link_is_noticed_and_not_flooded(after_s: float, messages_queue: bool) -> None:
    link = Link(1000)
    link.run(after_s)
    link.rate = 0.5 * MBIT
    link.run(12 if messages_queue else 26, messages_queue)
    assert link.meter.estimate == pytest.approx(link.rate, rel=0.3)
    assert link.longest_s < SUSPECT_MIN_S / 2


@pytest.mark.parametrize("burst_bytes", [0, 10_000, 32_768])
@pytest.mark.parametrize("mbit", [0.123, 0.512, 5])
def test_a_slow_link_is_measured_past_the_burst_of_its_shaper(
    mbit: float, burst_bytes: int
) -> None:
    link = Link(mbit, burst_bytes)
    link.run(12)
    assert link.meter.estimate == pytest.approx(link.rate, rel=0.15)
    assert link.longest_s < SUSPECT_MIN_S / 2
    assert link.run(300) < 0.04 * 300 * link.rate


def test_a_link_that_keeps_changing_stays_within_the_budget() -> None:
    link, sent = Link(100), 0
    for minute in range(600):
        link.rate = (20, 100)[minute % 2] * MBIT
        sent += link.run(60, messages_queue=True)
    assert sent < 1.1 * BUDGET_PER_S * (CREDIT_S + link.now)


def unsteady_hour(link: Link, messages_queue: bool, least_mbit: float = 4) -> int:
    """Returns the bytes of an hour's probes on a link whose rate changes every ten seconds."""
    sent = 0
    while link.now < HOUR:
        link.rate = link.rng.uniform(least_mbit, 24) * MBIT
        sent += link.run(10, messages_queue)
    return sent


@pytest.mark.parametrize(
    ("messages_queue", "least_mbit", "credit_mb"), [(False, 15, 16), (False, 4, 32), (True, 4, 32)]
)
def test_probes_keep_the_stated_budget(
    messages_queue: bool, least_mbit: float, credit_mb: int
) -> None:
    hour_mb = 4
    measurement_mb = 13
    sent = unsteady_hour(Link(20), messages_queue, least_mbit)
    assert sent < 1e6 * (credit_mb + hour_mb + measurement_mb)


def test_a_brief_slump_is_corrected_although_the_routine_budget_is_spent() -> None:
    link = Link(20)
    link.run(1200)
    link.rate = 1 * MBIT
    while link.meter.estimate > 2 * MBIT:
        link.run(1, messages_queue=True)
    link.rate = 20 * MBIT
    link.run(30)
    assert link.meter.estimate == pytest.approx(link.rate, rel=0.3)


def test_a_restart_gets_one_measurement_and_only_bodies_earn_more() -> None:
    link = Link(20)
    unsteady_hour(link, messages_queue=True)
    link.meter = link.meter.restarted()
    link.run(12)
    assert link.meter.estimate
    assert not link.run(600)
    link.meter.bodies_sent(2 * 10**9)
    assert link.run(10)


def test_failed_probes_keep_the_estimate() -> None:
    link = Link(5)
    link.run(10)
    before, link.rate = link.meter.estimate, 0.0
    link.run(100)
    assert link.meter.estimate == before


def test_one_stalled_upload_does_not_end_a_probe() -> None:
    probe = Probe("ann")
    while (size := probe.next_bytes) is not None:
        probe.answered(0.01 + size / MBIT + (0.5 if probe.sent_bytes == 4096 else 0.0))
    assert probe.rate == pytest.approx(MBIT)


def test_what_the_node_sends_beside_a_probe_counts_as_carried() -> None:
    probe, rate, ahead = Probe("ann"), 15e3, 0.0
    while (size := probe.next_bytes) is not None:
        took_s = 0.01 + (size + ahead) / rate if size else 0.01
        probe.answered(took_s, ahead := 600.0)
    assert probe.rate == pytest.approx(rate)


def test_a_direct_peer_is_asked_first() -> None:
    assert CapacityMeter(random.Random(1)).begin(list("abcdefgh"), {"e"}, 0.0).peer == "e"


def probed_at_once(mbit: float, downlinks_mbit: list[float]) -> float:
    """Returns the Mbit/s that a relay measures. Its uplink is shared fairly, and each peer is 10 ms
    farther away than the one before."""
    downlinks = {str(index): each * MBIT for index, each in enumerate(downlinks_mbit)}
    probe = CapacityMeter(random.Random(1)).begin(list(downlinks), downlinks, 0.0, WIDTH_MAX)
    while (size := probe.next_bytes) is not None:
        piece, took_s = size / len(probe.receivers), dict[str, float]()
        left, num_left = mbit * MBIT, len(probe.receivers)
        for peer in sorted(probe.receivers, key=downlinks.__getitem__):
            rate = min(downlinks[peer], left / num_left)
            left, num_left = left - rate, num_left - 1
            if rate and piece / rate < 2.5:
                took_s[peer] = 0.01 * (1 + int(peer)) + piece / rate
        probe.answered_by(took_s)
    return (probe.rate or 0.0) / MBIT


def test_a_relay_at_home_measures_its_own_uplink() -> None:
    assert probed_at_once(10, [50] * 5) == pytest.approx(10, rel=0.02)


def test_slow_downlinks_do_not_make_a_relay_in_a_data_centre_look_slow() -> None:
    assert probed_at_once(1000, [10] * 20) == CAPACITY_MAX / MBIT
    assert probed_at_once(1000, [10] * 5) == pytest.approx(50, rel=0.02)


def test_a_slow_and_a_dead_peer_hide_little_of_a_relays_uplink() -> None:
    assert 9 < probed_at_once(10, [0.1, 0, 50, 50, 50]) <= 10.1


def test_a_probe_fails_when_nobody_answers() -> None:
    assert probed_at_once(10, [0, 0]) == 0
