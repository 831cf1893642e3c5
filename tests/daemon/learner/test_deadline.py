"""A score's deadline grows with the measured time, and after a miss."""

import asyncio

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import P2PDilocoError
from p2pdiloco_daemon.learner.deadline import ScoreDeadline


async def score(deadline: ScoreDeadline, seconds: float) -> None:
    async with deadline.applied():
        await asyncio.sleep(seconds)


def test_a_score_of_19_minutes_misses_once_and_is_then_given_ample_time() -> None:
    deadline = ScoreDeadline()
    with pytest.raises(P2PDilocoError, match="no score came in 600 s, so the next may take 1200 s"):
        run_virtual(score(deadline, 1140))
    run_virtual(score(deadline, 1140))
    assert deadline.seconds == pytest.approx(11400)
