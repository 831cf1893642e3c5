"""The dispatcher fills the rows of a worker that keeps histories in them."""

import pytest
from placement_builders import (
    ALICE,
    BOB,
    PROMPT,
    after,
    finished,
    load,
    places,
    ready,
    report,
    step,
    turn,
)

from p2pdiloco.tasks.rl.dispatch.placement import PATIENCE, Placement, Rules
from p2pdiloco.tasks.rl.dispatch.replicas import Need, Replica
from p2pdiloco.tasks.rl.dispatch.turns import Step, TurnFinished, TurnReady

NO_PREFIXES = 1
"""The capacity of the prefix cache of a worker whose rows take all of its memory."""


def started(rows: int, row_tokens: int, answer_tokens_max: int = 0) -> tuple[Placement, set[int]]:
    """Returns the placement of twelve trajectories on one worker, and those that begin at once."""
    placement = Placement(step(3, 4), Rules(answer_tokens_max=answer_tokens_max), 0.0)
    of_alice = load(rows=rows, cache=NO_PREFIXES, row_tokens=row_tokens)
    return placement, set(places(after(placement, report(ALICE, of_alice), now=0.0)))


@pytest.mark.parametrize(("row_tokens", "num_begun"), [(0, 1), (4 * 1000, 4)])
def test_each_row_gets_a_trajectory_if_the_worker_says_that_it_keeps_them(
    row_tokens: int, num_begun: int
) -> None:
    _placement, begun = started(4, row_tokens)
    assert len(begun) == num_begun


def test_a_trajectory_keeps_its_row_while_its_environment_acts() -> None:
    placement, begun = started(4, 4 * 250)
    first = min(begun)
    assert not places(after(placement, finished(ALICE, first)))
    assert places(after(placement, ready(first, 1))) == {first: ALICE}


@pytest.mark.parametrize(("answer_tokens_max", "num_active"), [(20, 9), (200, 5), (700, 2)])
def test_short_trajectories_get_more_rows_once_their_growth_is_known(
    answer_tokens_max: int, num_active: int
) -> None:
    """The rows hold 2,000 tokens. The last of four turns has a prompt of 190, and an answer."""
    placement, begun = started(2, 2 * 1000, answer_tokens_max)
    assert len(begun) == 2
    for trajectory in sorted(begun):
        begun |= set(places(after(placement, finished(ALICE, trajectory), ready(trajectory, 1))))
    assert len(begun) == num_active


def need(trajectory: int, group: int = 0, num_tokens: int = 900) -> Need:
    return Need(trajectory, group, PROMPT, num_tokens, new_tokens=20, turns_left=1)


def replica_after(*needs: Need, row_tokens: int = 2 * 1000) -> Replica:
    """Returns a replica with two rows and no prefixes, which has generated these turns."""
    replica = Replica(ALICE, load(rows=2, cache=NO_PREFIXES, row_tokens=row_tokens), 0.01)
    for each in needs:
        replica.place(each, 0, 0.0)
        replica.left(each.trajectory, 0.0)
    return replica


@pytest.mark.parametrize(("row_tokens", "num_cached"), [(0, 0), (2 * 1000, 900)])
def test_a_parked_history_counts_as_cached(row_tokens: int, num_cached: int) -> None:
    memory = replica_after(need(0), row_tokens=row_tokens).memory
    assert memory.num_cached(need(0, num_tokens=950)) == num_cached


def test_a_parked_history_has_the_prompt_of_its_group_only() -> None:
    memory = replica_after(need(0)).memory
    assert memory.num_cached(need(1)) == PROMPT
    assert memory.num_cached(need(4, group=1)) == 0


def test_a_newcomer_takes_the_row_that_was_parked_longest() -> None:
    needs = [need(index, group=index) for index in range(3)]
    memory = replica_after(needs[0], needs[1], needs[0], needs[2]).memory
    assert [memory.num_cached(each) for each in needs] == [900, 0, 900]


def test_a_trajectory_does_not_leave_its_parked_history_for_a_somewhat_faster_worker() -> None:
    long = Step(number=7, prompt_tokens=(5000,), group_size=1)
    placement = Placement(long, Rules(), 0.0)
    of_alice = load(rows=1, cache=NO_PREFIXES, row_tokens=6000)
    after(placement, report(ALICE, of_alice), report(BOB, load(speed=2.0)), now=0.0)
    events = TurnFinished(ALICE, turn(0), 5020, 0), TurnReady(turn(0, 1), 5030)
    assert places(after(placement, *events, now=6.0)) == {0: ALICE}


def test_a_turn_has_the_time_for_the_longest_answer_that_its_prompt_leaves() -> None:
    rules = Rules(tokens_max=PROMPT + 20_000, answer_tokens_max=1 << 16)
    placement = Placement(step(), rules, 0.0)
    after(placement, report(ALICE), now=0.0)
    longest_s = 20_000 * 0.01
    assert longest_s > rules.turn_s_min
    assert placement.trajectories[0].deadline == pytest.approx(PATIENCE * longest_s, rel=0.05)
