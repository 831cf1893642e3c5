"""Shares of steps: their parts, in which order they are learnt from, and what is dropped."""

from dataclasses import replace

import pytest
from rl_builders import episode

from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.gradient import Gradient
from p2pdiloco.tasks.rl.shares import SHARES_MAX, Part, Shares

H, GROUP = 2, 4


def shares(version: int | None = 5, *, lag_max: int = 1) -> Shares:
    made = Shares(H, GROUP, lag_max, "dapo")
    if version is not None:
        made.set_version(version)
    return made


def group(number: int, rewards: tuple[float, ...], step: int = 5) -> list[Episode]:
    return [
        replace(episode(reward, version=step, trajectory=number * GROUP + i), step=step)
        for i, reward in enumerate(rewards)
    ]


MIXED = group(0, (1.0, 0.0, 1.0, 0.0))
ALIKE = group(1, (0.5, 0.5, 0.5, 0.5))


def make_step(taken_from: Shares) -> Part:
    """As a learner does."""
    part = taken_from.take()
    num_tokens = part.num_tokens if part.chosen else 0
    taken_from.record_step(
        part, [Gradient(-0.5, num_tokens, 0.25, len(part.chosen))] if part.chosen else []
    )
    return part


def test_a_share_makes_as_many_parts_as_a_period_has_steps() -> None:
    some = shares()
    some.add(5, [*MIXED, *ALIKE])
    parts = [make_step(some) for _ in range(H)]
    assert [(len(part.chosen), len(part.alike)) for part in parts] == [(2, 2), (2, 2)]
    assert [part.num_tokens for part in parts] == [12, 12]
    assert not some.has_part


def test_tokens_without_a_reward_do_not_count() -> None:
    failed = [replace(each, has_failed=True) for each in group(2, (0.0,) * GROUP)]
    some = shares()
    some.add(5, [*MIXED, *ALIKE, *failed])
    assert sum(make_step(some).num_tokens for _ in range(H)) == 24
    lost = shares()
    lost.add(5, failed)
    assert sum(make_step(lost).num_tokens for _ in range(H)) == 1  # A round needs one.


def test_what_became_of_a_share_is_told_when_it_ends() -> None:
    some = shares()
    some.add(5, [*MIXED, *ALIKE])
    make_step(some)
    assert some.take_ended() == []
    make_step(some)
    [lesson] = some.take_ended()
    assert (lesson.step, lesson.num_episodes) == (5, 8)
    assert (lesson.num_learnt_from, lesson.num_dropped) == (4, 0)
    assert (lesson.reward, lesson.drift, lesson.loss) == (0.5, 0.25, -0.5)
    assert some.take_ended() == []


def test_episodes_that_are_all_alike_make_their_steps() -> None:
    some = shares()
    some.add(5, ALIKE)
    assert [make_step(some).chosen for _ in range(H)] == [[], []]
    [lesson] = some.take_ended()
    assert (lesson.num_learnt_from, lesson.num_dropped, lesson.loss) == (0, 0, 0.0)


def test_one_episode_makes_its_steps() -> None:
    some = shares()
    some.add(5, MIXED[:1])
    assert [make_step(some).num_tokens for _ in range(H)] == [3, 0]


def test_a_share_without_episodes_makes_its_steps_and_is_not_told_of() -> None:
    some = shares()
    some.add(5, [])
    assert [make_step(some).num_tokens for _ in range(H)] == [0, 0]
    assert not some.has_part
    assert some.take_ended() == []


def test_a_share_waits_for_its_version() -> None:
    some = shares(version=None)
    some.add(5, MIXED)
    assert not some.has_part
    some.set_version(4)
    assert not some.has_part
    some.set_version(5)
    assert some.has_part


def test_the_older_share_is_learnt_from_first() -> None:
    some = shares()
    some.add(5, MIXED)
    some.add(6, group(0, (1.0, 0.0), step=6))
    make_step(some)
    some.set_version(6)
    assert make_step(some).chosen[0].episode.step == 5
    assert make_step(some).chosen[0].episode.step == 6


def test_what_is_left_of_a_share_that_is_too_old_is_dropped_and_told() -> None:
    some = shares()
    some.add(5, MIXED)
    make_step(some)
    some.set_version(7)
    assert not some.has_part
    [lesson] = some.take_ended()
    assert (lesson.num_learnt_from, lesson.num_dropped) == (2, 2)


def test_a_share_that_comes_too_late_is_dropped_and_told() -> None:
    some = shares(version=7)
    some.add(5, MIXED)
    assert not some.has_part
    [lesson] = some.take_ended()
    assert (lesson.num_episodes, lesson.num_learnt_from, lesson.num_dropped) == (4, 0, 4)


def test_what_came_before_is_not_learnt_from_again() -> None:
    some = shares()
    some.add(5, MIXED)
    some.add(5, [*MIXED, *ALIKE])
    taken = [make_step(some) for _ in range(2 * H)]
    assert sum(len(part.chosen) + len(part.alike) for part in taken) == 8
    assert not some.has_part


@pytest.mark.parametrize("back_to", [1, 4, 5])
def test_the_steps_that_come_again_after_a_rollback_are_learnt_from(back_to: int) -> None:
    some = shares(version=None)
    for step in [4, 5, *range(back_to, 7)]:
        some.set_version(step)
        some.add(step, group(0, (1.0, 0.0), step=step))
        assert [make_step(some).chosen[0].episode.step for _ in range(H)] == [step] * H
        assert not some.has_part


def test_a_rollback_drops_the_undone_shares_and_keeps_one_that_came_just_before_it() -> None:
    some = shares()
    some.add(5, MIXED)
    some.add(1, group(0, (1.0, 0.0), step=1))
    some.set_version(1)
    assert [make_step(some).chosen[0].episode.step for _ in range(H)] == [1] * H
    some.set_version(5)
    assert not some.has_part
    assert [result.step for result in some.take_ended()] == [1]


def test_no_more_shares_wait_than_may() -> None:
    some = shares(version=None)
    for step in range(SHARES_MAX + 1):
        some.add(step, group(0, (1.0, 0.0), step=step))
    assert [lesson.step for lesson in some.take_ended()] == [0]


def test_a_result_counts_what_the_owner_sees_without_the_failed_episodes() -> None:
    mixed = [replace(e, scores=(e.reward, None), is_cut=not e.reward) for e in MIXED]
    failed = [replace(e, has_failed=True) for e in group(2, (0.0, 0.0))]
    some = shares()
    some.add(5, [*mixed, *ALIKE, *failed])
    for _ in range(H):
        make_step(some)
    [result] = some.take_ended()
    assert (result.num_cut, result.num_tokens, result.scores) == (2, 24, (0.5, None))
    assert (result.num_groups, result.num_groups_alike) == (2, 1)


def test_only_a_first_step_on_the_weights_of_the_rollout_shows_a_mismatch() -> None:
    """Later steps, and those on a newer version, drift because the policy has learnt."""

    def mismatch(step: int, version: int | None) -> float:
        shares.add(step, [replace(each, step=step) for each in group(step, (0.0, 1.0) * 2)])
        if version is not None:
            shares.set_version(version)
        for drift in (0.25, 9.0):
            shares.record_step(shares.take(), [Gradient(0.0, 1, drift, 1)])
        return shares.take_ended()[0].mismatch

    shares = Shares(2, GROUP, 8, "dapo")
    assert mismatch(0, version=0) == 0.25
    assert mismatch(1, version=2) == mismatch(2, version=None) == 0
    assert mismatch(3, version=3) == 0.25
