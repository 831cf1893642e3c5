import random
from math import inf

import pytest

from p2pdiloco.bandwidth.uplink import (
    BULK_WAIT_TURNS,
    DELAY_S,
    HEADROOM,
    MEASURED_S,
    PEERS_MAX,
    PROBE_WAIT_MAX_S,
    RATE_MIN,
    TURN_S,
    UNANSWERED_S,
    WRITE_S,
    Uplink,
)

CHUNK = 1 << 18
MB = 1e6


class Link:
    """Carries `rate` bytes per second in order; a second's worth fits into its buffers. Bodies are
    always waiting, or come at `demand`; a message goes to either of two peers every half second.
    """

    def __init__(self, rate: float, hiccup_s: float = 0.0) -> None:
        self.rate, self.hiccup_s = rate, hiccup_s
        self.uplink = Uplink()
        self.rng = random.Random(1)
        self.now = self.free_at = self.sent = 0.0
        self.delays: list[float] = []
        self.under_way: list[tuple[float, float, str]] = []
        for _ in range(8):
            self._message()

    def run(self, seconds: float, demand: float = inf) -> None:
        end, write_at = self.now + seconds, self.now
        while self.now < end:
            while write_at < self.now + 0.5:
                self._answer_until(write_at)
                size = self.uplink.write_bytes(CHUNK)
                leaves = max(write_at + self.uplink.wait_s(size, write_at), self.free_at - 1.0)
                self._carry(size, leaves)
                write_at = max(leaves, write_at + size / demand)
            self._message()

    def _carry(self, size: float, at: float) -> float:
        self.free_at = max(self.free_at, at) + size / self.rate
        self.sent += size
        return self.free_at

    def _message(self) -> None:
        self.now += 0.5
        queued_s = self._carry(500, self.now) - self.now
        late_s = self.hiccup_s if self.rng.random() < 0.1 else 0.0
        self.delays.append(queued_s)
        took_s = 0.05 + queued_s + late_s
        self.under_way.append((self.now + took_s, took_s, f"peer{len(self.delays) % 2}"))
        self._answer_until(self.now)

    def _answer_until(self, now: float) -> None:
        for at, took_s, peer in sorted(self.under_way):
            if at <= now:
                self.uplink.round_trip(peer, took_s, at)
        self.under_way = [message for message in self.under_way if message[0] > now]


def test_an_uplink_that_was_never_full_is_not_limited() -> None:
    uplink = Uplink()
    assert uplink.write_bytes(CHUNK) == CHUNK
    assert uplink.wait_s(CHUNK, 0.0) == 0.0


@pytest.mark.parametrize("rate", [0.1 * MB, 1 * MB, 10 * MB])
def test_the_bucket_finds_what_the_link_carries_and_stays_below(rate: float) -> None:
    link = Link(rate)
    link.run(60)
    link.delays.clear()
    before = link.sent
    link.run(240)
    used = (link.sent - before) / 240 / rate
    late = sum(delay > 2 * DELAY_S for delay in link.delays) / len(link.delays)
    assert used > 0.7
    assert late < 0.15


def test_without_the_bucket_messages_wait_behind_bodies() -> None:
    link = Link(1 * MB)
    link.uplink._adapt = lambda now: None  # type: ignore[method-assign]
    link.run(60)
    assert min(link.delays[20:]) > 0.9


def test_a_machine_with_hiccups_is_not_mistaken_for_a_full_link() -> None:
    link = Link(10 * MB, hiccup_s=0.5)
    link.run(120, demand=1 * MB)
    assert link.uplink.rate is None


def test_the_bucket_opens_again_when_the_link_carries_more() -> None:
    link = Link(0.2 * MB)
    link.run(60)
    link.rate = 2 * MB
    link.run(120)
    assert link.uplink.rate is not None
    assert link.uplink.rate > MB


def test_the_bucket_closes_when_the_link_carries_less() -> None:
    link = Link(2 * MB)
    link.run(60)
    link.rate = 0.2 * MB
    link.run(60)
    assert link.uplink.rate is not None
    assert link.uplink.rate < 0.25 * MB


def full(uplink: Uplink, sent: int) -> None:
    """Three seconds in which so much left, and messages began to wait."""
    uplink.round_trip("bert", 0.05, 0.0)
    uplink.wait_s(sent, 4.0)
    for now in (4.5, 5.0, 5.5):
        uplink.round_trip("bert", 1.0, now)


def test_the_first_rate_is_what_left_less_headroom() -> None:
    uplink = Uplink()
    full(uplink, 3_000_000)
    assert uplink.carried == 1 * MB
    assert uplink.rate == HEADROOM * MB


def test_the_rate_has_a_least() -> None:
    uplink = Uplink()
    full(uplink, int(3.1 * RATE_MIN))
    assert uplink.rate == RATE_MIN
    assert uplink.write_bytes(CHUNK) == int(RATE_MIN * WRITE_S)


def test_writes_become_small_enough_to_be_interrupted() -> None:
    uplink = Uplink(rate=1 * MB)
    assert uplink.write_bytes(CHUNK) == WRITE_S * MB
    assert uplink.write_bytes(100) == 100


def test_bodies_share_the_bucket_in_turn() -> None:
    uplink = Uplink(rate=1 * MB)
    waits = [uplink.wait_s(100_000, 1.0) for _ in range(5)]
    assert waits == pytest.approx([0.0, 0.0, 0.05, 0.15, 0.25])


def test_what_left_long_ago_is_forgotten_though_nobody_asks() -> None:
    uplink = Uplink()
    for second in range(100):
        uplink.wait_s(1000, float(second))
    assert len(uplink._sent) <= MEASURED_S + 1


def test_only_so_many_peers_are_remembered() -> None:
    uplink = Uplink()
    for number in range(2 * PEERS_MAX):
        uplink.round_trip(f"peer{number}", 0.05, number * 0.01)
    assert len(uplink._best) == PEERS_MAX


def test_one_delayed_message_says_nothing() -> None:
    uplink = Uplink()
    uplink.round_trip("bert", 0.05, 0.0)
    uplink.wait_s(3_000_000, 3.9)
    uplink.round_trip("bert", 1.0, 4.0)
    assert uplink.delay_s(4.0) == 0.0
    assert uplink.rate is None


def steadily(uplink: Uplink, seconds: range, sent_per_s: float, took_s: float) -> None:
    for second in seconds:
        uplink.wait_s(int(sent_per_s), second)
        for peer in ("ann", "bert", "carl"):
            uplink.round_trip(peer, took_s, second + 0.5)


@pytest.mark.parametrize(("capacity", "busy_s"), [(None, 2), (MB, 60)])
def test_a_busy_cpu_does_not_throttle_light_traffic(capacity: float | None, busy_s: int) -> None:
    uplink = Uplink(capacity=capacity)
    steadily(uplink, range(5), 30_000, 0.05)
    steadily(uplink, range(5, 5 + busy_s), 30_000, 0.6)
    assert uplink.rate is None


def test_a_link_far_below_its_measured_capacity_is_throttled_until_it_recovers() -> None:
    uplink = Uplink(capacity=MB)
    steadily(uplink, range(5), 60_000, 0.05)
    steadily(uplink, range(5, 9), 60_000, 2.0)
    assert uplink.rate == HEADROOM * 60_000
    steadily(uplink, range(9, 17), 30_000, 0.05)
    assert uplink.rate >= MB / 2


def test_bulk_waits_until_other_bodies_have_left_but_is_not_starved() -> None:
    uplink = Uplink(capacity=MB)
    assert uplink.yield_s(0.0, 0.0) == 0.0
    assert uplink.wait_s(100_000, 0.0) == 0.0
    assert uplink.yield_s(0.0, 0.0) == pytest.approx(0.1, rel=0.2)
    uplink.wait_s(10_000_000, 0.0)
    assert uplink.yield_s(0.0, BULK_WAIT_TURNS * TURN_S) == 0.0


def test_the_bodies_of_rounds_yield_only_to_a_probe_and_not_for_long() -> None:
    assert not Uplink(rate=MB).must_yield(is_bulk=True)
    uplink = Uplink(capacity=MB)
    with uplink.probing():
        assert uplink.must_yield(is_bulk=False)
        assert uplink.yield_s(0.0, 1.0) > 0.0 == uplink.yield_s(0.0, PROBE_WAIT_MAX_S)
    assert uplink.must_yield(is_bulk=True)
    assert not uplink.must_yield(is_bulk=False)


@pytest.mark.parametrize("mbit", [1, 5, 20, 100])
def test_a_measured_home_link_is_filled_without_a_queue_of_50_ms(mbit: float) -> None:
    rate, rng = mbit * MB / 8, random.Random(1)
    uplink, now, free_at, sent = Uplink(capacity=rate), 0.0, 0.0, 0
    while now < 10:
        size = uplink.write_bytes(CHUNK)
        now += uplink.wait_s(size, now) + rng.uniform(0, TURN_S / 2)
        free_at, sent = max(free_at, now) + size / rate, sent + size
        assert free_at - now < 0.05
    assert sent > 0.85 * rate * now


def test_a_home_link_backs_off_from_a_queue_that_others_help_to_build() -> None:
    uplink = Uplink(capacity=MB)
    steadily(uplink, range(5), 0.8 * MB, 0.02)
    assert uplink.rate is None
    steadily(uplink, range(5, 15), 0.8 * MB, 0.08)
    assert uplink.rate is not None and 0.5 * MB < uplink.rate < 0.7 * MB


@pytest.mark.parametrize("capacity", [15e3, 64e3])
def test_a_slow_link_lets_a_small_payload_go_at_once_and_accepts_its_queue(capacity: float) -> None:
    uplink, sent = Uplink(capacity=capacity), 0
    while sent < 24_000:
        sent += (size := uplink.write_bytes(CHUNK))
        assert uplink.wait_s(size, 0.0) == 0.0
    steadily(uplink, range(5), 0.8 * capacity, 0.02)
    steadily(uplink, range(5, 30), 0.8 * capacity, 24_000 / capacity)
    assert uplink.rate is None


@pytest.mark.parametrize(("path_s", "is_limited"), [(2.0, False), (0.0, True)])
def test_a_long_path_is_not_mistaken_for_a_full_link(path_s: float, is_limited: bool) -> None:
    uplink = Uplink()
    for second in range(30):
        uplink.wait_s(CHUNK, second)
        uplink.round_trip("far", 2.05, second, path_s)
    assert (uplink.rate is not None) == is_limited


def test_bodies_keep_within_the_share_of_a_relay_for_as_long_as_it_holds() -> None:
    uplink = Uplink()
    uplink.keep_within(250e3)
    uplink.measured(1250e3)
    uplink.wait_s(250_000, 0.0)
    assert uplink.wait_s(1, 0.0) > 1.0
    uplink.keep_within(inf)
    assert uplink.capacity == 1250e3


@pytest.mark.parametrize("messages_time_out", [False, True])
def test_members_that_are_gone_do_not_slow_a_newcomers_download(messages_time_out: bool) -> None:
    uplink = Uplink()
    full(uplink, 130_000)
    assert uplink.wait_s(CHUNK, 6.0) > 5
    for second in range(7, 100):
        if messages_time_out:
            uplink.round_trip("bert", 8.0, second, is_answered=False)
        is_held_back = uplink.wait_s(CHUNK, second) > 0
        assert is_held_back == (second < 6 + UNANSWERED_S)
