"""A check of lone work never waits for a score of low priority."""

import asyncio
from collections.abc import Sequence

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.optim.merge import Vector
from p2pdiloco_daemon.first_peer.scorer import Scorer
from p2pdiloco_daemon.first_peer.scoring import Findings, NotEnoughMemory, ScoreOptions
from p2pdiloco_daemon.learner.messages import Measured

URGENT_S, BACKGROUND_S = 10.0, 100.0


class Children:
    """Takes ten times as long at low priority, and counts those that run."""

    def __init__(self) -> None:
        self.num_running = 0

    async def examine(self, anchors: Sequence[Vector], wanted: ScoreOptions) -> Findings:
        self.num_running += 1
        try:
            assert self.num_running == 1
            await asyncio.sleep(URGENT_S if wanted.is_urgent else BACKGROUND_S)
            return Findings(merged=Measured(1.0), base=Measured(2.0) if wanted.base else None)
        finally:
            self.num_running -= 1


@pytest.mark.parametrize("delay_s", [0.0, 1.0, 99.0])
def test_checks_go_first_and_the_score_that_gave_way_still_ends(delay_s: float) -> None:
    async def main() -> None:
        scorer, now = Scorer(Children().examine), asyncio.get_running_loop().time
        score = asyncio.create_task(scorer.examine((), ScoreOptions(base=True)))
        await asyncio.sleep(delay_s)
        asked_at = now()
        assert await scorer.measure(()) == Measured(1.0)
        assert now() - asked_at == pytest.approx(URGENT_S)
        await scorer.measure(())
        assert score.done() and score.result().base == Measured(2.0)

    run_virtual(main())


def test_without_room_a_check_gets_no_loss_and_not_twelve_failures() -> None:
    async def examine(anchors: Sequence[Vector], wanted: ScoreOptions) -> Findings:
        raise NotEnoughMemory("the model needs 20 GB")

    assert run_virtual(Scorer(examine).measure(())) is None


def test_a_score_that_is_cancelled_leaves_no_child() -> None:
    async def main() -> None:
        children = Children()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(Scorer(children.examine).examine((), ScoreOptions()), 1.0)
        assert children.num_running == 0

    run_virtual(main())
