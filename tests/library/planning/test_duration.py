"""The forecast covers everything from the command to the saved model."""

from dataclasses import replace

import pytest

from p2pdiloco.display import estimated_duration
from p2pdiloco.planning.duration import Work, forecast_duration
from p2pdiloco.planning.evaluation import HeldOutSize

HOUR_S = 3600
SHORT = Work(
    elapsed_s=30,
    load_s=2,
    warm_up_s=8,
    steps_s=200,
    period_s=10,
    merge_s=1,
    answers_s=20,
    standard_sample_s=15,
    held_out=HeldOutSize(num_standard=16, num_examples=16),
)


def added_s(**changes: object) -> float:
    return forecast_duration(replace(SHORT, **changes)).total_s - forecast_duration(SHORT).total_s


@pytest.mark.parametrize(
    ("part", "times"),
    [
        ("elapsed_s", 1),
        ("warm_up_s", 1),
        ("merge_s", 1),
        ("answers_s", 1),
        ("trained_answers_s", 1),
        ("load_s", 3),
    ],
)
def test_each_part_counts_as_often_as_the_run_waits_for_it(part: str, times: int) -> None:
    assert added_s(**{part: getattr(SHORT, part) + 10}) == pytest.approx(10 * times)


def test_the_base_and_the_final_model_are_both_evaluated() -> None:
    assert added_s(standard_sample_s=0) < -2 * SHORT.standard_sample_s


def test_merges_hold_up_only_a_learner_that_takes_all_cores() -> None:
    assert added_s(shares_cores=True) > SHORT.merge_s * SHORT.steps_s / SHORT.period_s


def test_the_first_step_does_not_wait_for_answers() -> None:
    silent = forecast_duration(replace(SHORT, answers_s=0))
    assert forecast_duration(SHORT).before_s == silent.before_s


def test_a_night_on_gpus_is_mostly_its_steps() -> None:
    night = Work(
        elapsed_s=300,
        load_s=60,
        warm_up_s=30,
        steps_s=8 * HOUR_S,
        period_s=30,
        merge_s=6,
        answers_s=45,
        standard_sample_s=2,
        held_out=HeldOutSize(num_standard=1, num_examples=100),
        num_members=4,
    )
    forecast = forecast_duration(night)
    assert forecast.after_s > 2 * 100 * night.standard_sample_s
    assert 8 * HOUR_S < forecast.total_s < 8.5 * HOUR_S


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.2, "1 s"), (59.7, "1 min"), (89, "1 min 30 s"), (598, "10 min"), (7500, "2 h 5 min")],
)
def test_a_forecast_is_not_rounded_to_a_few_whole_minutes(seconds: float, text: str) -> None:
    assert estimated_duration(seconds) == text
