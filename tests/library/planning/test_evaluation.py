"""One order of priority decides all evaluations, and only scores of one sample are compared."""

import math
from dataclasses import replace

import pytest

from p2pdiloco.planning.evaluation import (
    SAMPLE_SHARE_MIN,
    UNKNOWN_SIZE,
    Costs,
    Facts,
    HeldOutSize,
    Job,
    TimeAccount,
    curve_share,
    expected_points,
    forecast_evaluations,
    next_evaluation,
    result_share,
)

NOW = 100.0
AMPLE = Costs(elapsed_s=100, spent_s=0, standard_sample_s=1)
SPENT = replace(AMPLE, spent_s=100)
SHORT_RUN = Facts(costs=Costs(elapsed_s=50, spent_s=0, standard_sample_s=16), left_s=150)
"""Its budget of 16 s pays for eight evaluations on an eighth of the sample."""


def test_a_check_comes_first_and_then_the_final_model_the_base_and_the_curve() -> None:
    facts = Facts(costs=AMPLE, is_check_waiting=True, lacks_result=True)
    assert next_evaluation(facts, NOW).job is Job.CHECK
    facts = replace(facts, is_check_waiting=False)
    assert next_evaluation(facts, NOW).job is Job.FINAL
    facts = replace(facts, lacks_result=False)
    assert next_evaluation(facts, NOW).job is Job.BASE
    facts = replace(facts, has_base=True)
    assert next_evaluation(facts, NOW).job is Job.CURVE


def test_only_a_check_the_final_model_and_a_rollback_overdraw_the_budget() -> None:
    facts = Facts(costs=SPENT)
    assert next_evaluation(facts, NOW).job is None
    assert next_evaluation(replace(facts, has_base=True), NOW).job is None
    assert next_evaluation(replace(facts, is_check_waiting=True), NOW).job is Job.CHECK
    assert next_evaluation(replace(facts, lacks_result=True), NOW).job is Job.FINAL
    assert next_evaluation(replace(facts, is_rolled_back=True), NOW).job is Job.CURVE


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        (Facts(costs=None), "learner is starting"),
        (Facts(costs=SPENT), "waits for its share"),
        (Facts(costs=TimeAccount().costs(NOW)), "waits for its share"),
        (Facts(costs=AMPLE, has_base=True, has_new_model=False), "no new merged model"),
        (Facts(costs=AMPLE, has_base=True, last_point_at=NOW - 1), "is recent"),
    ],
)
def test_a_wait_has_its_reason(facts: Facts, reason: str) -> None:
    decision = next_evaluation(facts, NOW)
    assert decision.job is None and reason in decision.reason


def test_a_short_run_gets_a_part_of_the_sample_but_its_checks_get_all() -> None:
    assert next_evaluation(SHORT_RUN, NOW).sample_share == 1 / 8
    assert next_evaluation(replace(SHORT_RUN, is_check_waiting=True), NOW).sample_share == 1


def test_the_sample_is_corrected_once_and_only_before_the_curve_begins() -> None:
    facts = replace(SHORT_RUN, has_base=True, sample_share=1 / 16)
    corrected = next_evaluation(facts, NOW)
    assert (corrected.job, corrected.sample_share) == (Job.BASE, 1 / 8)
    for later in (replace(facts, may_correct_sample=False), replace(facts, has_curve=True)):
        kept = next_evaluation(later, NOW)
        assert (kept.job, kept.sample_share) == (Job.CURVE, 1 / 16)


def test_a_curve_keeps_its_sample_while_the_members_speeds_are_unknown() -> None:
    costs = Costs(elapsed_s=500, spent_s=0, standard_sample_s=16)
    facts = Facts(costs=costs, left_s=None, has_base=True, has_curve=True, sample_share=1 / 8)
    assert next_evaluation(facts, NOW).sample_share == 1 / 8


def test_the_sample_is_neither_tiny_nor_nearly_whole() -> None:
    assert curve_share(120, 1000, UNKNOWN_SIZE) == SAMPLE_SHARE_MIN
    assert curve_share(120, 1.3, UNKNOWN_SIZE) == 1


@pytest.mark.parametrize(("left_s", "job"), [(20, Job.CURVE), (200, None), (None, None)])
def test_only_a_run_that_is_expected_to_be_short_gets_the_larger_share(
    left_s: float | None, job: Job | None
) -> None:
    costs = Costs(elapsed_s=400, spent_s=20, standard_sample_s=4)
    facts = Facts(costs=costs, left_s=left_s, has_base=True, has_curve=True)
    assert next_evaluation(facts, NOW).job is job


@pytest.mark.parametrize(
    ("run_s", "evaluation_s", "num_points"),
    [(120, 1.2, 6), (120, 5, 0), (120, 0.01, 9), (3600, 1, 59)],
)
def test_the_forecast_counts_the_points_that_are_both_due_and_paid_for(
    run_s: float, evaluation_s: float, num_points: int
) -> None:
    assert expected_points(run_s, evaluation_s) == num_points


LONG_CHATS = HeldOutSize(num_standard=1, num_examples=100)
CHAT_S = 4.0
"""The evaluation of 8,000 tokens, on a GPU that trains 1,000 in a second."""


@pytest.mark.parametrize(
    ("run_s", "on_curve", "on_result"), [(60, 1, 16), (3600, 4, 100), (8 * 3600, 15, 100)]
)
def test_the_samples_grow_with_the_run(run_s: float, on_curve: int, on_result: int) -> None:
    assert curve_share(run_s, CHAT_S, LONG_CHATS) == on_curve
    assert result_share(run_s, CHAT_S, LONG_CHATS) == on_result


@pytest.mark.parametrize("standard_sample_s", [0, 1000])
@pytest.mark.parametrize("num_examples", [3, 15, 16, 256])
def test_a_result_has_16_examples_or_all(num_examples: int, standard_sample_s: float) -> None:
    held_out = HeldOutSize(3, num_examples)
    assert held_out.count(result_share(1, standard_sample_s, held_out)) == min(16, num_examples)


def test_a_short_run_on_short_examples_keeps_to_the_standard_sample() -> None:
    held_out = HeldOutSize(62, 256)
    assert result_share(480, 13, held_out) == 1
    times = forecast_evaluations(300, 13, held_out)
    assert 0 < times.during_s < 0.08 * 300 and 13 < times.after_s < 2 * 13
    assert forecast_evaluations(300, 13, held_out, waits_for_members=True).after_s == 13


@pytest.mark.parametrize(("left_s", "sample_share"), [(100, 4), (3600, 16)])
def test_a_curve_begins_anew_only_with_time_left_for_it(left_s: float, sample_share: int) -> None:
    costs = Costs(elapsed_s=3600, spent_s=0, standard_sample_s=1)
    facts = Facts(costs=costs, held_out=LONG_CHATS, left_s=left_s, has_base=True, has_curve=True)
    assert next_evaluation(replace(facts, sample_share=4), NOW).sample_share == sample_share


NIGHT_S = 8 * 3600


def schedule(run_s: int, has_end: bool = True) -> list[tuple[int, float]]:
    """Returns the start and the sample of each evaluation in a run on long chats."""
    evaluations = []
    facts = Facts(costs=None, held_out=LONG_CHATS)
    spent_s = 0.0
    for now in range(0, run_s, 10):
        left_s = run_s - now if has_end else math.inf
        facts = replace(facts, costs=Costs(now, spent_s, CHAT_S), left_s=left_s)
        job, _, share = next_evaluation(facts, now)
        if job and now >= facts.last_point_at:
            evaluations.append((now, share))
            spent_s += share * CHAT_S
            facts = replace(
                facts,
                sample_share=share,
                has_base=True,
                has_curve=job is Job.CURVE,
                last_point_at=now + share * CHAT_S,
            )
    return evaluations


@pytest.mark.parametrize("has_end", [True, False])
def test_a_night_gets_its_first_results_early_and_keeps_to_its_budget(has_end: bool) -> None:
    times, shares = zip(*schedule(NIGHT_S, has_end), strict=True)
    assert times[0] <= 60 and times[1] <= 200 and times[-1] > 0.9 * NIGHT_S
    assert sorted(set(shares)) == ([15] if has_end else [1, 4, 15])
    assert sum(shares) * CHAT_S <= 0.04 * NIGHT_S


def test_a_short_run_borrows_nothing() -> None:
    facts = Facts(costs=Costs(10, spent_s=0, standard_sample_s=0.2), held_out=LONG_CHATS)
    assert next_evaluation(replace(facts, left_s=580), NOW).job is None
    assert next_evaluation(replace(facts, left_s=3600), NOW).job is Job.BASE


def test_a_slow_machine_does_not_spend_hours_on_the_result_of_a_night() -> None:
    assert result_share(NIGHT_S, 60, LONG_CHATS) == 20


def test_a_slow_child_waits_for_the_learner_before_it_begins_a_smaller_curve() -> None:
    facts = Facts(costs=Costs(100, 0, 0), held_out=LONG_CHATS, child_sample_s=30, sample_share=15)
    assert "without this machine's learner" in next_evaluation(facts, NOW).reason
    later = next_evaluation(replace(facts, costs=Costs(450, 0, 0)), NOW)
    assert (later.job, later.sample_share) == (Job.CURVE, 2)
