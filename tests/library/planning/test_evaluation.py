"""One order of priority decides all evaluations, and only scores of one sample are compared."""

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


def test_a_check_comes_first_and_then_the_final_model_the_base_and_the_curve() -> None:
    facts = Facts(costs=AMPLE, is_check_waiting=True, lacks_result=True, lacks_base=True)
    assert next_evaluation(facts, NOW).job is Job.CHECK
    facts = replace(facts, is_check_waiting=False)
    assert next_evaluation(facts, NOW).job is Job.FINAL
    facts = replace(facts, lacks_result=False)
    assert next_evaluation(facts, NOW).job is Job.BASE
    facts = replace(facts, lacks_base=False)
    assert next_evaluation(facts, NOW).job is Job.CURVE


def test_only_a_check_the_final_model_and_a_rollback_overdraw_the_budget() -> None:
    facts = Facts(costs=SPENT)
    assert next_evaluation(facts, NOW).job is None
    assert next_evaluation(replace(facts, lacks_base=True), NOW).job is None
    assert next_evaluation(replace(facts, is_check_waiting=True), NOW).job is Job.CHECK
    assert next_evaluation(replace(facts, lacks_result=True), NOW).job is Job.FINAL
    assert next_evaluation(replace(facts, is_rolled_back=True), NOW).job is Job.CURVE


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        (Facts(costs=None), "wait for this machine's learner"),
        (Facts(costs=AMPLE, sample_share=None), "time for a curve"),
        (Facts(costs=SPENT), "waits for its share"),
        (Facts(costs=TimeAccount().costs(NOW)), "waits for its share"),
        (Facts(costs=AMPLE, has_new_model=False), "no new merged model"),
        (Facts(costs=AMPLE, last_point_at=NOW - 1), "is recent"),
    ],
)
def test_a_wait_has_its_reason(facts: Facts, reason: str) -> None:
    decision = next_evaluation(facts, NOW)
    assert decision.job is None and reason in decision.reason


def test_only_the_base_and_the_points_use_the_curves_sample() -> None:
    facts = Facts(costs=AMPLE, sample_share=1 / 8)
    assert next_evaluation(facts, NOW).sample_share == 1 / 8
    assert next_evaluation(replace(facts, lacks_base=True), NOW).sample_share == 1 / 8
    assert next_evaluation(replace(facts, is_check_waiting=True), NOW).sample_share == 1


def test_the_sample_is_never_tiny() -> None:
    assert curve_share(120, 1000, UNKNOWN_SIZE) == SAMPLE_SHARE_MIN


@pytest.mark.parametrize(("elapsed_s", "job"), [(249, None), (250, Job.CURVE)])
def test_an_evaluation_waits_for_25_times_the_time_of_the_earlier_ones(
    elapsed_s: float, job: Job | None
) -> None:
    costs = Costs(elapsed_s, spent_s=10, standard_sample_s=1000)
    assert next_evaluation(Facts(costs=costs), NOW).job is job


@pytest.mark.parametrize(
    ("run_s", "evaluation_s", "num_points"),
    [(120, 0.8, 5), (120, 5, 0), (120, 0.01, 9), (3600, 1, 59)],
)
def test_the_forecast_counts_the_points_that_are_both_due_and_paid_for(
    run_s: float, evaluation_s: float, num_points: int
) -> None:
    assert expected_points(run_s, evaluation_s) == num_points


LONG_CHATS = HeldOutSize(num_standard=1, num_examples=100)
CHAT_S = 4.0
"""The evaluation of 8,000 tokens, on a GPU that trains 1,000 in a second."""


@pytest.mark.parametrize(
    ("run_s", "on_curve", "on_result"),
    [(60, 1, 16), (3600, 6, 100), (7200, 8, 100), (8 * 3600, 14, 100), (10**6, 15, 100)],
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
    assert 0 < times.during_s < 0.05 * 300 and 13 < times.after_s < 2 * 13
    assert forecast_evaluations(300, 13, held_out, waits_for_members=True).after_s == 13


NIGHT_S = 8 * 3600


def test_a_night_begins_with_the_base_and_has_twenty_points_within_its_share() -> None:
    evaluation_s = CHAT_S * curve_share(NIGHT_S, CHAT_S, LONG_CHATS)
    times: list[int] = []
    for now in range(10, NIGHT_S, 10):
        costs = Costs(now, len(times) * evaluation_s, CHAT_S)
        if next_evaluation(Facts(costs=costs, lacks_base=not times), now).job:
            times.append(now)
    assert times[0] == 10
    assert len(times) - 1 == expected_points(NIGHT_S, evaluation_s) == 20


def test_a_slow_machine_does_not_spend_hours_on_the_result_of_a_night() -> None:
    assert result_share(NIGHT_S, 60, LONG_CHATS) == 20


def points_in_a_night(evaluation_s: float) -> int:
    """Follows the schedule of an RL run. A point takes thrice its own time, beside rollouts."""
    account, now, num_points = TimeAccount(), 1.0, 0
    account.begin(0.0)
    while now < 8 * 3600:
        if next_evaluation(Facts(costs=account.costs(now), is_reward=True), now + NOW).job:
            account.charge(evaluation_s, 1.0)
            now += 3 * evaluation_s
            num_points += 1
        now += 10
    return num_points


@pytest.mark.parametrize("evaluation_s", [60, 110, 300, 900])
def test_a_night_of_rl_has_at_least_ten_evaluations(evaluation_s: float) -> None:
    assert 10 <= points_in_a_night(evaluation_s) <= 20


def test_a_reward_that_takes_hours_leaves_most_of_the_time_to_training() -> None:
    costs = Costs(elapsed_s=10_000, spent_s=5000, standard_sample_s=5000)
    assert next_evaluation(Facts(costs=costs, is_reward=True), NOW).job is None
