"""A member is told if its final loss is clearly above its lowest, also after a restart."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace as Stub

import pytest

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.learn.member_result import MemberResult, Rise, Scores
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco_daemon.member.own_result import Lowest, keep_lowest, read_lowest
from p2pdiloco_daemon.status.results import result_rows
from p2pdiloco_daemon.status.stages import REPORT_BYTES_MAX, MemberStage, StageReport
from p2pdiloco_daemon.training.learner.messages import HeldOutScore


def score(level: float, noise: float = 0.0, precision: str = "bf16") -> HeldOutScore:
    examples = tuple(ExampleLoss(level + n / 10 + noise * (-1) ** n, 50) for n in range(10))
    return HeldOutScore(mean_loss(examples), None, precision, 10, examples)


def follow(folder: Path, scores: dict[int, HeldOutScore | None], epoch: int = 0) -> Lowest:
    """Runs a member whose merged model has these results by the run's tokens, and then stops."""
    evaluations = Stub(num_points=0)
    progress = Stub(tokens_merged=0, epoch=epoch, is_ending=False)

    async def until(condition: Callable[[], bool]) -> None:
        assert not condition()
        if not scores:
            raise EOFError
        progress.tokens_merged = min(scores)
        evaluations.num_points += 1
        assert condition()

    async def evaluate_merged() -> HeldOutScore:
        result = scores.pop(progress.tokens_merged)
        if result is None:
            raise P2PDilocoError("the learner died")
        return result

    shell = Stub(changes=Stub(until=until), node=Stub(read=Stub(progress=lambda: progress)))
    with pytest.raises(EOFError):
        asyncio.run(keep_lowest(folder, shell, evaluations, evaluate_merged))
    return asyncio.run(read_lowest(folder))


def test_the_lowest_loss_survives_a_restart(tmp_path: Path) -> None:
    follow(tmp_path, {10: score(1.0), 20: None, 30: score(0.5)})
    lowest = follow(tmp_path, {60: score(0.7)})
    assert lowest == Lowest(score=score(0.5), tokens=30, num_candidates=3)
    result = MemberResult(
        model=1, after=Scores(loss=1), num_examples=20, rise=lowest.rise_to(score(0.8), 100)
    )
    [row] = result_rows({"anna": result}, "exact match")
    assert "on 10 examples was 0.950 at 30% of the run, and is 1.250 at the end" in row.warning
    assert "fewer --epochs" in row.warning


@pytest.mark.parametrize(
    "final",
    [score(0.4), score(0.503), score(0.6, noise=0.4), score(0.9, precision="4bit")],
    ids=["lower", "negligible", "noisy", "another precision"],
)
def test_a_rise_that_is_not_clear_is_not_reported(final: HeldOutScore) -> None:
    assert Lowest(score=score(0.5), tokens=30).rise_to(final, 100) is None


def test_another_precision_begins_anew(tmp_path: Path) -> None:
    in_4_bits = score(0.9, precision="4bit")
    assert follow(tmp_path, {10: score(0.5), 20: in_4_bits}) == Lowest(score=in_4_bits, tokens=20)


def test_a_loss_from_before_a_rollback_is_not_the_lowest(tmp_path: Path) -> None:
    before = follow(tmp_path, {30: score(0.5)})
    assert before.rise_to(score(0.8), 100, epoch=1) is None
    assert follow(tmp_path, {20: score(0.7)}, epoch=1).score == score(0.7)


def test_the_longest_result_fits_a_report() -> None:
    long, count = 1.2345678901234567e-100, 2**32 - 1
    scores = Scores(loss=long, accuracy=long)
    rise = Rise(lowest=long, final=long, num_examples=count, run_share=long)
    result = MemberResult(model=count, before=scores, after=scores, num_examples=count, rise=rise)
    report = StageReport(stage=MemberStage.FINISHED, result=result)
    assert len(report.model_dump_json()) <= REPORT_BYTES_MAX
