"""Who stops training when nobody answers, in virtual time."""

from typing import Any

import pytest
from protocol_builders import B, C

from p2pdiloco_daemon.training.isolation import Isolation, Phase

NIGHT_S = 8 * 3600


def after(isolation: Isolation, seconds: int, **seen: Any) -> Phase:
    for _ in range(seconds):
        isolation.update(1.0, **{"is_in_reach": False} | seen)
    return isolation.phase


@pytest.fixture
def member() -> Isolation:
    """A member that has just trained with two others."""
    isolation = Isolation()
    after(isolation, 60, is_in_reach=True, present=[B, C])
    return isolation


def test_a_member_that_loses_all_others_is_warned_and_stops_after_ten_minutes(
    member: Isolation,
) -> None:
    assert member.stops_in_s is None
    assert after(member, 10) is Phase.TRAINING
    assert after(member, 589) is Phase.CUT_OFF and member.stops_in_s == 1
    assert after(member, 1) is after(member, NIGHT_S) is Phase.WAITING and member.stops_in_s == 0


def test_any_peer_ends_the_wait_and_the_next_outage_counts_from_zero(member: Isolation) -> None:
    after(member, NIGHT_S)
    assert after(member, 1, is_in_reach=True) is Phase.TRAINING
    assert after(member, 599) is Phase.CUT_OFF
    assert after(member, 1) is Phase.WAITING


def test_the_only_learner_trains_on_without_its_bootstrap_peer() -> None:
    isolation = Isolation()
    after(isolation, 60, is_in_reach=True)
    assert after(isolation, NIGHT_S) is Phase.TRAINING and isolation.stops_in_s is None


def test_it_trains_on_only_if_all_partners_have_said_goodbye(member: Isolation) -> None:
    assert after(member, NIGHT_S, departed=[B]) is Phase.WAITING
    assert after(member, NIGHT_S, departed=[B, C]) is Phase.TRAINING


def test_partners_that_vanish_while_the_bootstrap_peer_answers_are_given_up(
    member: Isolation,
) -> None:
    assert after(member, 600, is_in_reach=True) is Phase.TRAINING
    assert after(member, NIGHT_S) is Phase.TRAINING


def test_a_dead_connection_that_is_noticed_late_does_not_count_as_being_alone(
    member: Isolation,
) -> None:
    after(member, 120, is_in_reach=True)
    assert after(member, 600) is Phase.WAITING


def test_a_restarted_member_misses_its_saved_partners(member: Isolation) -> None:
    assert after(Isolation(member.partners), 600) is Phase.WAITING


@pytest.mark.parametrize("cut_off_s", [60, NIGHT_S])
def test_resume_holds_until_there_are_partners_again(member: Isolation, cut_off_s: int) -> None:
    after(member, cut_off_s)
    member.train_alone()
    assert member.phase is after(member, NIGHT_S) is Phase.TRAINING
    after(member, 1, is_in_reach=True, present=[B])
    assert after(member, 600) is Phase.WAITING


def test_resume_among_others_changes_nothing(member: Isolation) -> None:
    member.train_alone()
    assert after(member, 600) is Phase.WAITING
