"""A member's curves go on in the process that follows a pause."""

import math
from pathlib import Path

import pytest
from tiny_run import A

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_daemon.member.learning import keeping_curves
from p2pdiloco_daemon.status.view import CurvePoint
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from tests.daemon.storage.test_sparse_runs import open_storage


def curves_after(directory: Path, *points: CurvePoint) -> set[tuple[CurvePoint, ...]]:
    """Starts a node, adds the points to each of its curves, and stops it."""
    curves = LearnerReport().curves()

    async def main() -> None:
        with open_storage(directory, A) as storage:
            async with keeping_curves(curves, storage):
                for curve in curves.values():
                    for step, value in points:
                        curve.add(step, value)
            await storage.disk.run(lambda: None)

    run_virtual(main())
    return {curve.points() for curve in curves.values()}


def test_curves_go_on_from_the_step_at_which_the_learner_resumes(tmp_path: Path) -> None:
    curves_after(tmp_path, (0, 4.0), (1, math.inf), (2, 2.0), (3, 1.0))
    assert curves_after(tmp_path, (2, 1.5)) == {((0, 4.0), (1, math.inf), (2, 1.5))}


@pytest.mark.parametrize("damage", ["{", "[1]", '{"training": [[1]]}'])
def test_damaged_curves_begin_anew(
    tmp_path: Path, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    curves_after(tmp_path, (1, 4.0))
    (tmp_path / A / "losses.json").write_text(damage)
    assert curves_after(tmp_path, (2, 1.5)) == {((2, 1.5),)} and caplog.records
