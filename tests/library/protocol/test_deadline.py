"""The end of a run follows the members' speed, so that the export is done by the deadline."""

import math
import random
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.limits.times import read_instant
from p2pdiloco.planning.duration import CLOSING_S, Work, forecast_duration
from p2pdiloco.protocol.deadline import (
    Countdown,
    Facts,
    Hurry,
    MoveEnd,
    amount_of_run,
    is_overruled,
    least_total_s,
    margin_s,
    planned_end,
    share_that_fits,
)
from p2pdiloco.protocol.signed.orders import (
    ORDERS_MAX,
    Amendment,
    Order,
    Rollback,
    Roster,
    Start,
    Target,
)

NIGHT_S = 8 * 3600.0
EXPORT_S = 200.0
RESULT_S = 1000.0
STOP_AT = NIGHT_S - margin_s(NIGHT_S) - EXPORT_S - RESULT_S - CLOSING_S
PLANNED = 10**8
TRAINING = Facts(planned_end=PLANNED, end_tokens=PLANNED, tokens_per_s=100, result_s=RESULT_S)
WORK = Work(elapsed_s=0, load_s=60, warm_up_s=10, steps_s=36_000, period_s=60, merge_s=2)


def night() -> Countdown:
    return Countdown(0.0, NIGHT_S, EXPORT_S)


def test_the_end_is_what_the_members_train_until_the_evaluation_must_begin() -> None:
    assert night().next_order(TRAINING, 0.0) == MoveEnd(round(100 * STOP_AT))


@pytest.mark.parametrize("planned", [1000, round(100 * STOP_AT)])
def test_an_earlier_planned_end_is_not_amended(planned: int) -> None:
    facts = replace(TRAINING, planned_end=planned, end_tokens=planned)
    assert night().next_order(facts, 0.0) is None


def test_a_run_without_an_end_gets_one() -> None:
    facts = replace(TRAINING, planned_end=None, end_tokens=None)
    assert night().next_order(facts, 0.0) == MoveEnd(round(100 * STOP_AT))


def test_the_planned_end_returns_once_it_fits() -> None:
    facts = replace(TRAINING, end_tokens=1000, tokens_per_s=10**5)
    assert night().next_order(facts, 0.0) == MoveEnd(None)


@pytest.mark.parametrize("change", [{"tokens_per_s": 0.0}, {"is_speed_measured": False}])
def test_a_pause_or_a_first_guess_does_not_shorten_the_run(change: dict[str, float]) -> None:
    assert night().next_order(replace(TRAINING, **change), 100.0) is None


def test_a_short_run_does_not_wait_for_a_better_speed() -> None:
    facts = replace(TRAINING, is_speed_measured=False, result_s=0.0)
    assert isinstance(Countdown(0.0, 200.0, 5.0).next_order(facts, 20.0), MoveEnd)


def test_a_peer_that_has_yet_to_catch_up_does_not_end_the_run_by_its_old_count() -> None:
    facts = replace(TRAINING, tokens_merged=10, newest_tokens=2_000_000)
    assert night().next_order(facts, STOP_AT - 60) == MoveEnd(2_006_000)


def test_a_long_evaluation_does_not_take_the_place_of_training() -> None:
    order = night().next_order(replace(TRAINING, result_s=2 * NIGHT_S), 0.0)
    assert isinstance(order, MoveEnd) and (order.tokens or 0) > 0.7 * 100 * NIGHT_S


@pytest.mark.parametrize("start_s", [10.0, 80.0])
def test_a_short_run_trains_for_most_of_the_time_that_its_start_has_left(start_s: float) -> None:
    countdown = Countdown(0.0, 180.0, 3.0)
    facts = replace(TRAINING, result_s=60.0)
    assert countdown.next_order(replace(facts, tokens_per_s=0.0), start_s) is None
    order = countdown.next_order(facts, start_s)
    assert isinstance(order, MoveEnd) and (order.tokens or 0) / 100 > (180 - start_s) / 2


def test_all_waits_for_members_together_take_a_tenth_of_the_time() -> None:
    countdown = night()
    waiting = replace(TRAINING, awaits_members=True)
    fitting = replace(TRAINING, planned_end=1000, end_tokens=1000)
    story = [(waiting, 0.0), (waiting, 0.06), (fitting, 0.3), (waiting, 0.33), (waiting, 0.35)]
    orders = [countdown.next_order(facts, share * NIGHT_S) for facts, share in story]
    assert orders == [None, None, None, None, Start()]


def test_learners_that_have_waited_are_not_credited_with_that_time() -> None:
    countdown = night()
    for now in (0.0, 1000.0):
        countdown.next_order(replace(TRAINING, awaits_members=True), now)
    assert countdown.next_order(TRAINING, 1000.0) == MoveEnd(round(100 * (STOP_AT - 1000)))


def test_a_trained_run_prefers_its_evaluation_to_a_silent_member() -> None:
    ending = replace(TRAINING, is_ending=True)
    times = (STOP_AT - 1, STOP_AT + 1, STOP_AT + RESULT_S, NIGHT_S - EXPORT_S)
    hurries = [night().hurry(ending, now) for now in times]
    assert hurries == [None, Hurry.PARTNERS, Hurry.PARTNERS, Hurry.EVERYTHING]


def test_a_run_that_was_cut_off_prefers_the_others_model_to_its_evaluation() -> None:
    countdown = night()
    stale = replace(TRAINING, tokens_merged=500, tokens_per_s=0.0)
    assert countdown.next_order(stale, STOP_AT + margin_s(NIGHT_S) / 2) == MoveEnd(500)
    ending = replace(stale, is_ending=True)
    assert countdown.hurry(ending, STOP_AT + RESULT_S) is None
    assert countdown.hurry(ending, NIGHT_S - EXPORT_S) is Hurry.EVERYTHING


def test_a_late_last_merge_does_not_count_as_cutting_the_run_off() -> None:
    countdown = night()
    late = replace(TRAINING, end_tokens=1000, tokens_merged=950, newest_tokens=990)
    now = STOP_AT + margin_s(NIGHT_S) / 2
    assert countdown.next_order(late, now) == MoveEnd(950)
    assert countdown.hurry(replace(late, is_ending=True), now) is Hurry.PARTNERS


def test_an_owner_who_returns_late_still_waits_for_the_others_model_and_evaluates() -> None:
    countdown = night()
    ending = replace(TRAINING, is_ending=True)
    assert countdown.hurry(ending, STOP_AT + 1)
    assert countdown.hurry(ending, NIGHT_S + 3600) is None
    assert countdown.time_left_s(NIGHT_S + 3600) == math.inf
    assert night().next_order(replace(TRAINING, tokens_merged=500), NIGHT_S + 1) == MoveEnd(500)


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        (Order(1, 101, Amendment(end_tokens=300)), False),
        (Order(2, 99, Amendment(end_tokens=500)), False),
        (Order(2, 101, Amendment(end_tokens=500)), True),
        (Order(2, 101, Rollback((Target(1, "0" * 64),))), True),
        (Order(2, 101, Start()), False),
    ],
)
def test_the_owners_later_word_overrules_a_deadline(order: Order, expected: bool) -> None:
    assert is_overruled([order], {1: 300}, 100.0) == expected


@pytest.mark.parametrize(("noise", "most"), [(0.01, 5), (0.9, ORDERS_MAX // 4)])
def test_speeds_that_jump_do_not_fill_the_log_of_orders(noise: float, most: int) -> None:
    countdown = night()
    rng = random.Random(0)
    facts = TRAINING
    num_orders = 0
    for now in range(0, int(STOP_AT), 2):
        speed = 100 * (1 + rng.uniform(-noise, noise))
        facts = replace(facts, tokens_merged=100 * now, newest_tokens=100 * now, tokens_per_s=speed)
        order = countdown.next_order(facts, now)
        if isinstance(order, MoveEnd):
            num_orders += 1
            facts = replace(facts, end_tokens=order.tokens)
    assert 1 <= num_orders <= most


@pytest.mark.parametrize(
    ("ends", "expected"),
    [
        ([], 900),
        ([300], 900),
        ([300, 300], 900),  # The owner's new rate repeats the deadline's end.
        ([300, 500], 500),
        ([300, 500, 400], 500),
        ([300, 0, 400], None),
        ([300, 500, 400, 400], 500),
    ],
)
def test_only_the_owners_own_ends_cap_the_run(ends: list[int], expected: int | None) -> None:
    orders = [Order(number, 0, Amendment(end_tokens=end)) for number, end in enumerate(ends, 1)]
    assert planned_end(orders, {1: 300, 3: 400}, Roster(end_tokens=900), 1000) == expected


def test_the_forecast_share_fills_the_time() -> None:
    share = share_that_fits(WORK, NIGHT_S)
    total_s = forecast_duration(replace(WORK, steps_s=share * WORK.steps_s)).total_s
    assert 0.98 * NIGHT_S < total_s < NIGHT_S - margin_s(NIGHT_S)
    assert share_that_fits(WORK, 2 * NIGHT_S) == 1
    assert share_that_fits(WORK, least_total_s(WORK)) > 0 == share_that_fits(WORK, 200)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((1400, 3000, 1000), "1.4 of the 3 epochs"),
        ((35_900, 2_000_000, 1000), "35.9 of the 2,000 epochs"),
        ((1400, None, 1000), "1.4 epochs"),
        ((400, 3000, 1000), "40 % of the data"),
        ((3, 3000, 1000), "0.3 % of the data"),
        ((1400, 3000, None), "1,400 of the 3,000 tokens"),
    ],
)
def test_an_amount_is_told_in_epochs_where_there_are_any(
    arguments: tuple[int, int | None, int | None], words: str
) -> None:
    assert amount_of_run(*arguments) == words


EVENING = datetime(2027, 1, 4, 22, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("text", "hours"),
    [("07:00", 9), ("7:00", 9), ("7 AM", 9), ("23:30", 1.5), ("8h", 8), ("1h30", 1.5), ("2d", 48)],
)
def test_a_deadline_is_the_next_such_time_or_a_length(text: str, hours: float) -> None:
    assert read_instant(text, EVENING, UTC) == EVENING + 3600 * hours


@pytest.mark.parametrize("text", ["", "7", "7.30", "25:00", "morning", "-1h", "1000w", "8 hrz"])
def test_an_unclear_deadline_is_refused(text: str) -> None:
    with pytest.raises(UserError, match="time"):
        read_instant(text, EVENING, UTC)
