"""Noise neither stops a run nor replaces its final model."""

from collections.abc import Iterable
from random import Random
from typing import NamedTuple

import pytest

from p2pdiloco.learn.early_stopping import evaluations_since, is_clearly_better, may_have_improved
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss, paired_difference, t_quantile


class Result(NamedTuple):
    loss: float
    accuracy: float | None = None
    num_examples: int = 0
    examples: tuple[ExampleLoss, ...] = ()


def result_of(losses: Iterable[float], weights: Iterable[int] = (1500,) * 100) -> Result:
    examples = tuple(map(ExampleLoss, losses, weights, strict=False))
    return Result(mean_loss(examples), None, len(examples), examples)


def test_a_lower_loss_does_not_beat_more_right_answers() -> None:
    assert not is_clearly_better(Result(0.2, 0.8), Result(0.4, 0.9))
    assert is_clearly_better(Result(0.2, 0.9), Result(0.4, 0.9))


def test_a_loss_near_zero_is_not_beaten_by_a_large_ratio() -> None:
    assert not is_clearly_better(Result(0.001, None), Result(0.01, None))


def test_frequent_scores_use_up_no_more_patience_than_rare_ones() -> None:
    assert evaluations_since(100, range(251), 1000) == 3
    assert evaluations_since(100, range(0, 251, 50), 1000) == 3
    assert evaluations_since(1000, range(1100), None) == 1


def test_a_single_mistake_in_a_small_sample_does_not_make_an_earlier_model_better() -> None:
    assert not is_clearly_better(Result(0.14, 0.75), Result(0.37, 0.75, num_examples=4))
    assert is_clearly_better(Result(0.14, 0.75), Result(0.37, 0.75, num_examples=16))
    assert is_clearly_better(Result(0.14, 0.75), Result(0.9, 0.75, num_examples=4))


@pytest.mark.parametrize("count", [1, 2, 4, 16])
def test_on_long_chats_a_loss_of_1_0_beats_1_3(count: int) -> None:
    random = Random(0)
    best = [random.gauss(1, 0.3) for _ in range(count)]
    last = [each + random.gauss(0.3, 0.05) for each in best]
    assert is_clearly_better(result_of(best), result_of(last), num_candidates=19)


@pytest.mark.parametrize("count", [4, 16, 64])
def test_the_luckiest_of_many_equal_models_rarely_wins(count: int) -> None:
    random = Random(0)
    num_wins = 0
    for _ in range(200):
        weights = [random.randint(500, 8000) for _ in range(count)]
        last, *earlier = (
            result_of([random.gauss(1, 0.03) for _ in weights], weights) for _ in range(20)
        )
        num_wins += is_clearly_better(min(earlier), last, len(earlier))
    assert num_wins <= 0.05 * 200


def test_one_wrong_label_is_no_evidence() -> None:
    best = result_of([0.1] * 16, [2] * 16)
    last = result_of([0.1] * 15 + [9.0], [2] * 16)
    assert not is_clearly_better(best, last) and may_have_improved(best, last)


def test_a_plateau_uses_up_patience_but_keeps_the_final_model() -> None:
    best = result_of([1.0, 2.0] * 8)
    last = result_of([1.002, 1.999] * 8)
    assert not may_have_improved(best, last) and not is_clearly_better(best, last)


def test_differences_are_weighted_like_the_loss_and_need_the_same_examples() -> None:
    best = result_of([1, 1], [1, 9]).examples
    assert paired_difference(result_of([2, 0], [1, 9]).examples, best).mean == pytest.approx(-0.8)
    assert paired_difference(result_of([2, 0], [9, 1]).examples, best) is None


@pytest.mark.parametrize(
    ("probability", "freedom", "exact"), [(0.95, 2, 2.920), (0.995, 3, 5.841), (0.9975, 15, 3.286)]
)
def test_the_quantiles_are_near_the_exact_ones(
    probability: float, freedom: int, exact: float
) -> None:
    assert t_quantile(probability, freedom) == pytest.approx(exact, rel=0.07)
