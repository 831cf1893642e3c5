"""The bucket of an upload cap, in virtual time."""

from collections import Counter
from collections.abc import Callable, Collection

import pytest

from p2pdiloco.bandwidth.upload_cap import (
    DEBT_MAX_S,
    MESSAGE_SHARE,
    SHARE,
    WINDOW_S,
    TrafficClass,
    UploadCap,
)

CAP = 250_000.0
METER_S = 0.2


def passed(
    classes: Collection[TrafficClass],
    on_the_wire: Callable[[float], float] = lambda cost: cost,
    backlog_bytes: int = 0,
) -> list[tuple[float, TrafficClass, float]]:
    """Keeps the classes busy for a minute; returns the time, class and real bytes of each turn."""
    bucket, turns = UploadCap[TrafficClass](CAP, 0.0), []
    unseen, meter_at = 0.0, METER_S
    for kind in classes:
        bucket.add(kind, kind, bucket.turn_bytes)
    while (now := min(bucket.deadline, meter_at)) < 60:
        if now == meter_at:
            bucket.measured(round(unseen), backlog_bytes, now)
            unseen, meter_at = 0.0, now + METER_S
        while kind := bucket.take_due(now):
            turns.append((now, kind, on_the_wire(bucket.turn_bytes)))
            unseen += turns[-1][2]
            bucket.add(kind, kind, bucket.turn_bytes)
    return turns


def peak(turns: list[tuple[float, TrafficClass, float]]) -> float:
    windows = (
        sum(n for at, _, n in turns if start <= at <= start + WINDOW_S) for start in range(50)
    )
    return max(windows) / WINDOW_S


@pytest.mark.parametrize("factor", [1.0, 1.3, 2.0])
def test_the_cap_holds_and_is_used_even_if_all_is_sent_twice(factor: float) -> None:
    assert 0.8 * CAP < peak(passed(TrafficClass, lambda cost: factor * cost)) <= CAP


def test_rounds_get_more_than_bulk_and_no_class_starves() -> None:
    turns = Counter(kind for _, kind, _ in passed(TrafficClass))
    assert turns[TrafficClass.ROUND] == pytest.approx(4 * turns[TrafficClass.BULK], rel=0.05)
    assert turns[TrafficClass.MESSAGE] > turns[TrafficClass.ROUND] > 0


def test_bulk_alone_gets_everything() -> None:
    assert peak(passed([TrafficClass.BULK])) == pytest.approx(SHARE * CAP, rel=0.03)


def test_a_backlog_could_leave_at_once_without_breaking_the_cap() -> None:
    backlog_bytes = 1_000_000
    assert (
        peak(passed([TrafficClass.ROUND], backlog_bytes=backlog_bytes)) + backlog_bytes / WINDOW_S
        <= CAP
    )


def test_in_debt_a_message_passes_and_a_body_waits_but_not_for_ever() -> None:
    bucket = UploadCap[str](CAP, 0.0)
    bucket.measured(10**9, 0, 0.0)
    bucket.add("body", TrafficClass.ROUND, 5000)
    bucket.add("heartbeat", TrafficClass.MESSAGE, 1000)
    bucket.add("another", TrafficClass.MESSAGE, 1000)
    assert [bucket.take_due(0.0), bucket.take_due(0.0)] == ["heartbeat", None]
    assert bucket.deadline == pytest.approx(1000 / (MESSAGE_SHARE * SHARE * CAP))
    assert bucket.take_due(bucket.deadline) == "another"
    assert bucket.deadline == pytest.approx(DEBT_MAX_S, rel=0.01)
    assert bucket.take_due(bucket.deadline) == "body"


def test_a_class_that_was_idle_has_saved_nothing_up() -> None:
    bucket = UploadCap[str](CAP, 0.0)
    for _ in range(1000):
        bucket.add("round", TrafficClass.ROUND, 5000)
        assert bucket.take_due(bucket.deadline) == "round"
    for number in range(10):
        bucket.add(f"bulk {number}", TrafficClass.BULK, 5000)
    bucket.add("round", TrafficClass.ROUND, 5000)
    assert "round" in [bucket.take_due(bucket.deadline) for _ in range(2)]


@pytest.mark.parametrize(("paid", "sent", "backlog"), [(1e5, 0, 0), (0, 10**5, 0), (0, 0, 10**5)])
def test_a_cap_is_quiet_only_without_bodies_unpaid_traffic_or_a_backlog(
    paid: float, sent: int, backlog: int
) -> None:
    bucket = UploadCap[str](1e6, 0.0)
    bucket.measured(sent, backlog, 1.0)
    bucket.spend(paid, 1.0)
    assert not bucket.is_quiet
    bucket.measured(1000, 0, 2.0)
    assert bucket.is_quiet
