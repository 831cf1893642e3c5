"""The period is that of the recent merges, which are stalled only once they are long overdue."""

import pytest

from p2pdiloco_daemon.training.reporting.reporter import MergeWatch


def watched(seconds: int, period_s: int = 10) -> MergeWatch:
    watch = MergeWatch()
    for now in range(seconds + 1):
        watch.add(now, now // period_s)
    return watch


@pytest.mark.parametrize("period_s", [1, 10, 3600])
def test_the_period_is_exact_between_merges_however_rare(period_s: int) -> None:
    now = 5 * period_s - 1
    assert watched(now, period_s).period_s(now) == period_s


def test_two_merges_give_no_period() -> None:
    assert watched(25).period_s(25) is None


def test_an_old_period_is_forgotten() -> None:
    watch = watched(1000)
    for now in range(1001, 1100):
        watch.add(now, 2 * now)
    assert watch.period_s(1100) == 0.5


@pytest.mark.parametrize(("period_s", "patience_s"), [(1, 60), (10, 60), (3600, 10_800)])
def test_rare_merges_are_awaited_for_longer(period_s: int, patience_s: int) -> None:
    watch = watched(5 * period_s, period_s)
    assert not watch.is_stalled(5 * period_s + patience_s)
    assert watch.is_stalled(5 * period_s + patience_s + 1)


@pytest.mark.parametrize("version", [None, 5], ids=["catching up", "rolled back"])
def test_a_leap_discards_the_usual_gaps(version: int | None) -> None:
    watch = watched(100)
    watch.add(101, version)
    assert not watch.is_stalled(1000) and watch.period_s(101) is None
