"""An evaluation that was interrupted goes on with its next example."""

import math
from itertools import count
from pathlib import Path
from types import SimpleNamespace as Stub

import pytest

from p2pdiloco.learn.evaluation_cache import EvaluationCache
from p2pdiloco.learn.paired_losses import ExampleLoss
from p2pdiloco_daemon.training.learner.child.task_evaluator import (
    EXAMPLE_RESULTS_FILE,
    UNSAVED_S_MAX,
    keep_example_results,
)

LOSSES = [ExampleLoss(math.inf, 3), ExampleLoss(0.1, 5), ExampleLoss(2.0, 7)]


def evaluated(
    folder: Path, precision: str = "4bit", dies_at: int = -1, example_s: float = UNSAVED_S_MAX
) -> list[int]:
    """Evaluates three examples as a new process would, and returns those that it has computed."""
    task = Stub(files=Stub(data=folder), evaluation_cache=EvaluationCache())
    keep_example_results(task, precision, lambda *_: None, count(step=example_s).__next__)
    computed: list[int] = []

    def evaluate(examples: list[int]) -> list[ExampleLoss]:
        if dies_at in examples:
            raise SystemExit
        computed.extend(examples)
        return [LOSSES[each] for each in examples]

    with task.evaluation_cache.of_model("final"):
        results = task.evaluation_cache.complete(range(3), evaluate, ExampleLoss)
    assert results == LOSSES and all(isinstance(each, ExampleLoss) for each in results)
    return computed


@pytest.mark.parametrize(("precision", "computed"), [("4bit", [2]), ("float32", [0, 1, 2])])
def test_a_restart_repeats_no_example_unless_the_precision_has_changed(
    tmp_path: Path, precision: str, computed: list[int]
) -> None:
    with pytest.raises(SystemExit):
        evaluated(tmp_path, dies_at=2)
    assert evaluated(tmp_path, precision) == computed


def test_a_quick_evaluation_writes_nothing(tmp_path: Path) -> None:
    evaluated(tmp_path, example_s=0.01)
    assert not any(tmp_path.iterdir())


def test_a_damaged_file_costs_only_its_results(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / EXAMPLE_RESULTS_FILE).write_text("{")
    assert evaluated(tmp_path) == [0, 1, 2] and "is damaged" in caplog.text
