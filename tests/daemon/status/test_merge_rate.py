"""The rate behind the time left is recent, and is unknown rather than wrong."""

import pytest

from p2pdiloco_daemon.status.merge_rate import MergeRate


def measured(seconds: int, period_s: int = 10) -> MergeRate:
    """Samples a run of 100 tokens a second."""
    rate = MergeRate()
    for now in range(seconds + 1):
        rate.add(now, 100 * (now - now % period_s))
    return rate


@pytest.mark.parametrize("period_s", [1, 10, 3600])
def test_the_rate_is_exact_between_merges_however_rare(period_s: int) -> None:
    now = 5 * period_s - 1
    assert measured(now, period_s).per_s(now) == 100


def test_two_merges_give_no_rate() -> None:
    assert measured(25).per_s(25) is None


def test_an_old_speed_is_forgotten() -> None:
    rate = measured(1000)
    for now in range(1010, 1700, 10):
        rate.add(now, 99_000 + now)
    assert rate.per_s(1700) == 1


@pytest.mark.parametrize("total", [None, 5], ids=["catching up", "rolled back"])
def test_a_leap_is_not_speed(total: int | None) -> None:
    rate = measured(100)
    rate.add(101, total)
    for now in range(110, 150, 10):
        rate.add(now, 10**9 + now)
    assert rate.per_s(150) == 1
