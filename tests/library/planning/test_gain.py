"""A swarm is warned where it was measured to gain nothing, and the warning does not flicker."""

from dataclasses import replace

import pytest

from p2pdiloco.planning.gain import (
    STEADY_S,
    GainEstimate,
    GainWarning,
    effective_members_of,
    remedies,
)


def estimate(bits: float | None, merges: float, fastest_share: float = 0.25) -> GainEstimate:
    uplink = None if bits is None else bits * 1000 / 8 / (60 * merges)
    return GainEstimate(
        period_s=60, num_merges=merges, num_values=1000, uplink=uplink, fastest_share=fastest_share
    )


@pytest.mark.parametrize(
    ("bits", "merges", "is_poor"),
    [(1250, 350, False), (300, 100, False), (90, 350, True), (1e5, 19, True), (None, 21, False)],
)
def test_a_run_needs_both_bits_and_merges(bits: float | None, merges: int, is_poor: bool) -> None:
    assert estimate(bits, merges).is_poor == is_poor


def test_a_swarm_with_one_dominant_member_needs_more() -> None:
    assert not estimate(150, 100, 0.5).is_poor and estimate(150, 100, 0.9).is_poor
    assert estimate(150, 100, 0.9).reason.endswith(
        "36 merges and 180 bits, since one member does 90 % of the work"
    )
    assert not estimate(210, 41, 1.0).is_poor


@pytest.mark.parametrize(("period_s", "is_poor"), [(600, False), (7200, True)])
def test_without_an_end_only_an_absurd_period_counts(period_s: float, is_poor: bool) -> None:
    endless = GainEstimate(
        period_s=period_s, num_merges=None, num_values=10**10, uplink=1e5, fastest_share=0.9
    )
    assert endless.is_poor == is_poor and f"{period_s // 60} minutes" in endless.reason


def test_the_warning_follows_only_what_lasts() -> None:
    steady, clock = GainWarning(), iter(range(10**6))

    def warned(*merges: float | None) -> list[bool]:
        """Whether it warns, each second of a long time in which these estimates take turns."""
        told = []
        for each in merges * int(2 * STEADY_S):
            steady.add(next(clock), estimate(None, each) if each else None)
            told.append(steady.poor is not None)
        return told

    assert not any(warned(19, 21) + warned(10, None))
    assert warned(19).index(True) == STEADY_S
    assert all(warned(19, 21) + warned(24) + warned(100, 19))
    assert not warned(26)[-1]
    assert warned(10)[-1] and not warned(None)[-1]


def test_a_run_that_ends_before_anybody_could_react_is_not_warned() -> None:
    brief = replace(estimate(None, 9), period_s=5)
    warning = GainWarning()
    for now in range(int(3 * STEADY_S)):
        warning.add(now, brief)
    assert brief.is_poor and warning.poor is None


@pytest.mark.parametrize(("share", "is_dominated"), [(0.5, False), (0.8, False), (0.88, True)])
def test_an_adapter_is_told_to_run_longer_only_if_that_can_help(share, is_dominated) -> None:
    pair = {"merge_density": 0.5, "effective_members": effective_members_of([share, 1 - share])}
    short, endless = (replace(estimate(None, n, share), **pair) for n in (3, 10**6))
    assert short.is_poor and endless.is_poor == short.is_dominated == is_dominated
    advice = remedies(could_use_adapter=False, is_dominated=short.is_dominated)
    assert ("longer" in advice) != is_dominated and "1.1 times" not in short.reason
    assert ("one member does" in short.reason) == is_dominated


@pytest.mark.parametrize(("merges", "density"), [(50, 1 / 64), (400, 1 / 256)])
def test_divided_batches_on_scarce_links_are_forecast_to_lose(merges, density) -> None:
    scarce = replace(estimate(None, merges, 0.5), merge_density=density, divides_batch=True)
    assert scarce.speed_up < 0.9 and scarce.is_poor
    assert not replace(scarce, merge_density=0.5).is_poor
