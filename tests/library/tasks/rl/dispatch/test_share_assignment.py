"""Who learns from which groups: what is sent to whom as members come, go and refuse."""

from dataclasses import replace

import pytest

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.share_assignment import (
    LATE,
    LATE_SLACK_S,
    ORPHANED_S,
    PATIENCE,
    REFUSING_S,
    RETRY_S,
    Group,
    LearnersSeen,
    SendShare,
    ShareAssignment,
    ShareFailed,
    ShareRecipient,
    ShareTaken,
)

ANNA, BERT, CLEO = (PeerId(name) for name in ("anna", "bert", "cleo"))
INNER_STEPS = 4
GROUP_TOKENS = 1000


def seen(*peers: PeerId, steps: int = 0, life: int = 1, trains: bool = True) -> LearnersSeen:
    return LearnersSeen(dict.fromkeys(peers, ShareRecipient(life, steps, trains)))


def equal(num_groups: int) -> dict[int, Group]:
    return dict.fromkeys(range(num_groups), Group(GROUP_TOKENS))


def dealt(num_groups: int, *peers: PeerId) -> tuple[ShareAssignment, list[SendShare]]:
    assignment = ShareAssignment(equal(num_groups), INNER_STEPS, {})
    return assignment, assignment.handle(seen(*peers), 0.0)


def all_taken(num_groups: int, *peers: PeerId) -> ShareAssignment:
    assignment, sent = dealt(num_groups, *peers)
    for share in sent:
        assert assignment.handle(ShareTaken(share.peer, share.groups), 0.0) == []
    return assignment


def test_groups_are_dealt_to_all_who_learn_by_name() -> None:
    _, sent = dealt(5, BERT, ANNA)
    assert sent == [SendShare(ANNA, (0, 2, 4)), SendShare(BERT, (1, 3))]


def test_who_gets_no_group_gets_an_empty_share_once() -> None:
    assignment, sent = dealt(1, ANNA, BERT)
    assert sent == [SendShare(ANNA, (0,)), SendShare(BERT, ())]
    assignment.handle(ShareTaken(BERT, ()), 0.0)
    assert assignment.handle(seen(ANNA, BERT), 9.0) == []


def test_who_cannot_be_reached_gets_no_groups_until_it_answers() -> None:
    assignment = ShareAssignment(equal(2), INNER_STEPS, {}, unreachable={BERT})
    assert assignment.handle(seen(BERT), 0.0) == [SendShare(BERT, ())]
    assignment.handle(ShareTaken(BERT, ()), 0.0)
    assert assignment.handle(seen(BERT), 1.0) == [SendShare(BERT, (0, 1))]


def test_the_others_get_the_groups_of_who_cannot_be_reached() -> None:
    assignment = ShareAssignment(equal(2), INNER_STEPS, {}, unreachable={BERT})
    sent = assignment.handle(seen(ANNA, BERT), 0.0)
    assert sent == [SendShare(ANNA, (0, 1)), SendShare(BERT, ())]


def test_a_share_that_did_not_arrive_is_offered_again_after_a_while() -> None:
    assignment, _ = dealt(2, ANNA, BERT)
    assignment.handle(ShareTaken(ANNA, (0,)), 0.0)
    assert assignment.handle(ShareFailed(BERT), 1.0) == []
    assert assignment.handle(seen(ANNA, BERT), 1.0 + RETRY_S / 2) == []
    assert assignment.handle(seen(ANNA, BERT), 1.0 + RETRY_S) == [SendShare(BERT, (1,))]


def test_what_a_member_never_took_goes_to_others_as_soon_as_it_is_gone() -> None:
    assignment, _ = dealt(2, ANNA, BERT)
    assignment.handle(ShareTaken(ANNA, (0,)), 0.0)
    assert assignment.handle(seen(ANNA), 1.0) == [SendShare(ANNA, (1,))]


def test_what_it_took_goes_to_others_only_after_a_silence() -> None:
    assignment = all_taken(2, ANNA, BERT)
    assert assignment.handle(seen(ANNA), ORPHANED_S) == []
    assert assignment.handle(seen(ANNA), ORPHANED_S + 1) == [SendShare(ANNA, (1,))]


def test_what_a_member_learnt_before_it_went_is_not_learnt_again() -> None:
    assignment = all_taken(2, ANNA, BERT)
    assignment.handle(seen(ANNA, BERT, steps=INNER_STEPS), 1.0)
    assert assignment.handle(seen(ANNA), ORPHANED_S + 9) == []


def test_a_second_share_is_learnt_from_after_the_first() -> None:
    """H steps make the first; who goes then had not learnt from the second."""
    assignment = all_taken(2, ANNA, BERT)
    assignment.handle(seen(ANNA, steps=INNER_STEPS), 1.0)
    [orphans] = assignment.handle(seen(ANNA, steps=INNER_STEPS), ORPHANED_S + 1)
    assert orphans == SendShare(ANNA, (1,))
    assignment.handle(ShareTaken(ANNA, (1,)), ORPHANED_S + 1)
    late = 2 * ORPHANED_S + 3
    assert assignment.handle(seen(CLEO, trains=False), late) == [SendShare(CLEO, (1,))]


def test_a_member_that_was_started_anew_gets_its_share_again() -> None:
    assignment = all_taken(2, ANNA, BERT)
    again = LearnersSeen({ANNA: ShareRecipient(1, 2, True), BERT: ShareRecipient(2, 0, False)})
    assert assignment.handle(again, 3.0) == [SendShare(BERT, (1,))]


def test_a_member_that_comes_later_gets_nothing_unless_the_swarm_waits_for_it() -> None:
    assignment = all_taken(2, ANNA, BERT)
    assert assignment.handle(seen(ANNA, BERT, CLEO, trains=False), 1.0) == []
    assignment = all_taken(2, ANNA, BERT)
    assert assignment.handle(seen(ANNA, BERT, CLEO), 1.0) == [SendShare(CLEO, ())]


def test_orphans_go_to_whoever_has_least() -> None:
    assignment = all_taken(2, ANNA, BERT)
    late = seen(ANNA, CLEO, trains=False)
    assert assignment.handle(late, ORPHANED_S + 1) == [SendShare(CLEO, (1,))]


def test_a_member_that_refuses_for_long_loses_its_groups_and_gets_no_others() -> None:
    assignment, _ = dealt(2, ANNA, BERT)
    assignment.handle(ShareTaken(ANNA, (0,)), 0.0)
    assignment.handle(ShareFailed(BERT), 0.0)
    sent = assignment.handle(seen(ANNA, BERT), REFUSING_S + 1)
    assert sent == [SendShare(ANNA, (1,)), SendShare(BERT, ())]


def test_what_was_taken_of_an_earlier_dispatcher_is_not_dealt_again() -> None:
    assignment = ShareAssignment(equal(4), INNER_STEPS, {BERT: {1, 3}, CLEO: ()})
    assert assignment.handle(seen(ANNA, BERT, CLEO), 0.0) == [
        SendShare(ANNA, (0,)),
        SendShare(CLEO, (2,)),
    ]


def test_what_a_dead_member_took_of_an_earlier_dispatcher_is_dealt_in_the_end() -> None:
    assignment = ShareAssignment(equal(2), INNER_STEPS, {BERT: {1}})
    [share] = assignment.handle(seen(ANNA, BERT), 0.0)
    assignment.handle(ShareTaken(ANNA, share.groups), 0.0)
    assert assignment.num_waiting == 0
    assert assignment.handle(seen(ANNA), ORPHANED_S + 1) == [SendShare(ANNA, (1,))]


def test_only_groups_that_are_here_are_dealt_whatever_a_member_says_it_took() -> None:
    """It may say anything, and an earlier dispatcher may have had groups that are lost."""
    assignment = ShareAssignment(equal(2), INNER_STEPS, {BERT: {1, 999}})
    assignment.handle(seen(BERT), 0.0)
    assignment.handle(LearnersSeen({BERT: ShareRecipient(2, 0, False)}), 1.0)
    assert assignment.handle(ShareTaken(BERT, (0,)), 1.0) == [SendShare(BERT, (1,))]


def test_only_groups_that_are_here_are_dealt_after_a_member_that_took_others_is_gone() -> None:
    assignment = ShareAssignment(equal(2), INNER_STEPS, {BERT: {1, 999}})
    assignment.handle(seen(ANNA, BERT), 0.0)
    assignment.handle(ShareTaken(ANNA, (0,)), 0.0)
    assert assignment.handle(seen(ANNA), ORPHANED_S + 1) == [SendShare(ANNA, (1,))]


def timed(*speeds: float, steps: int = 0) -> dict[PeerId, ShareRecipient]:
    peers = zip((ANNA, BERT, CLEO), speeds, strict=False)
    return {peer: ShareRecipient(1, steps, True, speed) for peer, speed in peers}


@pytest.mark.parametrize(
    ("speeds", "sizes"),
    [
        ((300, 200, 100), [6, 4, 2]),
        ((300, 300, 5), [6, 6, 0]),
        ((300, 0, 0), [10, 1, 1]),
        ((9000, 3000, 2000), [4, 4, 4]),
    ],
    ids=["unequal", "one crawls", "newcomers", "shares of a moment"],
)
def test_shares_follow_the_speeds(speeds: tuple[float, ...], sizes: list[int]) -> None:
    sent = ShareAssignment(equal(12), INNER_STEPS, {}).handle(LearnersSeen(timed(*speeds)), 0.0)
    assert [len(share.groups) for share in sent] == sizes


def test_shares_are_balanced_by_their_tokens() -> None:
    assignment = ShareAssignment(equal(4) | {2: Group(3 * GROUP_TOKENS)}, INNER_STEPS, {})
    sent = assignment.handle(LearnersSeen(timed(100, 100)), 0.0)
    assert sent == [SendShare(ANNA, (2,)), SendShare(BERT, (0, 1, 3))]


@pytest.mark.parametrize("speeds", [(100, 100), (0, 0), (200, 100)])
@pytest.mark.parametrize("alike", [range(0, 12, 2), range(6), range(3, 9)])
def test_groups_without_a_gradient_unbalance_neither_work_nor_weight(
    speeds: tuple[float, float], alike: range
) -> None:
    groups = equal(12) | dict.fromkeys(alike, Group(GROUP_TOKENS, has_gradient=False))
    sent = ShareAssignment(groups, INNER_STEPS, {}).handle(LearnersSeen(timed(*speeds)), 0.0)
    expected = [3, 3] if speeds[0] == speeds[1] else [4, 2]
    assert [len(set(share.groups).difference(alike)) for share in sent] == expected
    assert [len(set(share.groups).intersection(alike)) for share in sent] == expected


def test_a_learner_that_is_busy_with_an_earlier_step_gets_no_groups() -> None:
    learners = timed(100, 100)
    learners[ANNA] = replace(learners[ANNA], is_behind=True)
    sent = ShareAssignment(equal(2), INNER_STEPS, {}).handle(LearnersSeen(learners), 0.0)
    assert sent == [SendShare(ANNA, ()), SendShare(BERT, (0, 1))]


def test_a_member_that_claims_speed_and_does_not_learn_loses_its_groups() -> None:
    assignment = ShareAssignment(equal(2), INNER_STEPS, {})
    learners = timed(1e9, 100)
    for share in assignment.handle(LearnersSeen(learners), 0.0):
        assignment.handle(ShareTaken(share.peer, share.groups), 0.0)
    learners[BERT] = replace(learners[BERT], steps=INNER_STEPS)
    assert assignment.handle(LearnersSeen(learners), REFUSING_S) == []
    assert assignment.handle(LearnersSeen(learners), REFUSING_S + 1) == [SendShare(BERT, (0, 1))]


@pytest.mark.parametrize(
    ("speeds", "expected_s"), [((100, 100), 20), ((100, 0), 30), ((0, 0), None)]
)
def test_shares_are_late_by_the_speeds_once_all_have_arrived(
    speeds: tuple[float, float], expected_s: float | None
) -> None:
    assignment = ShareAssignment(equal(4), INNER_STEPS, {})
    for share in assignment.handle(LearnersSeen(timed(*speeds)), 0.0):
        assert assignment.late_at is None
        assignment.handle(ShareTaken(share.peer, share.groups), 7.0)
    assert assignment.late_at == (expected_s and 7.0 + LATE * expected_s + LATE_SLACK_S)


def test_a_lone_learner_keeps_its_share_however_late_it_is() -> None:
    assignment = ShareAssignment(equal(1), INNER_STEPS, {})
    assignment.handle(LearnersSeen(timed(100)), 0.0)
    assignment.handle(ShareTaken(ANNA, (0,)), 0.0)
    assert assignment.handle(LearnersSeen(timed(100)), 100 * PATIENCE * REFUSING_S) == []
    assert assignment.num_waiting == 0
