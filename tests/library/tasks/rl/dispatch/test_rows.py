"""The dispatcher fills the rows of a worker that keeps histories in them."""

import pytest
from placement_builders import ALICE, after, finished, load, places, ready, report, step

from p2pdiloco.tasks.rl.dispatch.placement import Placement, Rules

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
