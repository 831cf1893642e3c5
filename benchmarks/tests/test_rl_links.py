"""Whole nodes of an rl run on slow uplinks, in virtual time."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.rl.links import BEST, CARDS, Workload, measure
from p2pdiloco.strategies.quorum.round import GATHER_MIN_S

SHORT = Workload(cards=(BEST, BEST), num_groups=2, answer_tokens_median=30, steps=(0, 3))


@pytest.mark.parametrize(
    ("workload", "is_dense"),
    [
        (SHORT, False),
        (replace(SHORT, uplink_mbit_s=100.0, num_values=5e6), True),
        (replace(SHORT, uplink_mbit_s=1.0), False),
        (replace(SHORT, sync={"wire": "int8"}), True),
        (replace(SHORT, cards=(BEST, CARDS["16 GB"]), num_groups=12), False),
    ],
    ids=["10 Mbit/s", "100 Mbit/s", "1 Mbit/s", "a dense codec", "a slower card"],
)
def test_every_round_merges_every_member(
    tmp_path: Path, workload: Workload, is_dense: bool
) -> None:
    found = measure(workload, tmp_path)
    assert found.members == 2 and (found.merge_density == 1) == is_dense


def test_no_round_waits_for_a_member_whose_share_is_empty(tmp_path: Path) -> None:
    tiny = replace(SHORT, num_groups=1, answer_tokens_median=10, num_values=1e5, steps=(1, 4))
    found = measure(tiny, tmp_path)
    assert found.members == 1 and found.step_s < GATHER_MIN_S / 2


@pytest.mark.exhaustive
def test_slow_cards_finish_long_answers_and_merge_together(tmp_path: Path) -> None:
    found = measure(Workload(cards=(CARDS["8 GB"],) * 4, num_groups=12, steps=(0, 2)), tmp_path)
    assert found.num_failures == 0 and found.members == 4


@pytest.mark.exhaustive
def test_a_learner_that_begins_to_crawl_delays_only_that_step(tmp_path: Path) -> None:
    workload = Workload(cards=(BEST,) * 3, num_groups=6, crawls_from=2, steps=(1, 6))
    usual_s, delayed_s, *later_s = measure(workload, tmp_path).steps_s
    assert delayed_s < 1.4 * usual_s and max(later_s) < 1.2 * usual_s


@pytest.mark.exhaustive
def test_four_equal_cards_on_home_links_train_several_times_the_tokens(tmp_path: Path) -> None:
    one, four = (
        measure(Workload(cards=(BEST,) * num, steps=(1, 3)), tmp_path / str(num)) for num in (1, 4)
    )
    assert four.answers_per_step > one.answers_per_step > 96
    assert four.tokens_per_hour / one.tokens_per_hour >= 2.5
