"""The intervals of `eval` hold the truth about as often as they claim."""

import random

import pytest

from p2pdiloco.learn.paired_losses import (
    ExampleLoss,
    accuracy_gain,
    accuracy_of,
    is_clear_gain,
    loss_of,
)

TRIALS = 2000


@pytest.mark.parametrize(("num_rows", "truth"), [(20, 0.5), (50, 0.95), (400, 0.9)])
def test_the_interval_of_an_accuracy_covers_it(num_rows: int, truth: float) -> None:
    rng = random.Random(0)
    found = [accuracy_of([rng.random() < truth for _ in range(num_rows)]) for _ in range(TRIALS)]
    assert 0.93 < sum(each.low <= truth <= each.high for each in found) / TRIALS < 0.98


@pytest.mark.parametrize(
    ("num_rows", "share_differing"), [(4, 1.0), (20, 0.3), (400, 0.02), (400, 0.2)]
)
def test_equal_models_are_seldom_told_apart(num_rows: int, share_differing: float) -> None:
    rng = random.Random(0)
    num_told_apart = 0
    for _ in range(TRIALS):
        num_differing = rng.binomialvariate(num_rows, share_differing)
        num_gained = rng.binomialvariate(num_differing)
        num_told_apart += is_clear_gain(num_gained, num_differing - num_gained)
    assert num_told_apart / TRIALS < 0.06


def test_six_gained_rows_without_a_lost_one_are_clear() -> None:
    assert [is_clear_gain(num, 0) for num in (5, 6)] == [False, True]
    assert [accuracy_gain(num, 0, 400).excludes_zero for num in (5, 6)] == [False, True]


def test_the_interval_of_a_loss_covers_it() -> None:
    rng = random.Random(0)
    samples = (
        [ExampleLoss(rng.gauss(2, 0.5), rng.randint(1, 9)) for _ in range(30)]
        for _ in range(TRIALS)
    )
    found = list(map(loss_of, samples))
    assert 0.93 < sum(each.low <= 2 <= each.high for each in found) / TRIALS < 0.98
