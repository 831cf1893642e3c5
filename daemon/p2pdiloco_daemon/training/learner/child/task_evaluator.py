"""Evaluates the model in the learner process.

The results on single examples are kept on disk, so that an evaluation survives a restart. Their
file is beside the shards, with which it is removed if a member's own data changes.
"""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version

import torch
from pydantic import BaseModel, JsonValue

from p2pdiloco.learn.evaluate import is_survivable
from p2pdiloco.tasks.base import Score, Task
from p2pdiloco_daemon.storage.files import (
    disk_access,
    logging_store_errors,
    read_small,
    warn_skipped,
    write_whole,
)
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.answers import responses_of
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket

EXAMPLE_RESULTS_FILE = "example-results.json"
UNSAVED_S_MAX = 5.0
"""Results are saved once the unsaved ones took this long to compute, so quick ones rarely are."""


@dataclass
class TaskEvaluator:
    """Evaluates the model with the run's task. An evaluation that lacks memory is skipped.

    Nothing is evaluated once the node has deleted the held-out rows.
    """

    _control: LearnerSocket
    _task: Task
    _model: torch.nn.Module

    def evaluate(self, sample_share: float = 1.0, digest: str = "") -> Score | None:
        evaluate = partial(self._task.evaluate_once, sample_share=sample_share, digest=digest)
        return self._if_it_fits("held-out evaluation", evaluate)

    def answers(self, budget_s: float) -> messages.Responses | None:
        answer = partial(responses_of, self._task, budget_s=budget_s)
        return self._if_it_fits("round of answers", answer)

    def predictions(self) -> bytes:
        if not self._task.spec.sync.gossips:
            return b""
        return self._if_it_fits("comparison of predictions", self._task.predictions) or b""

    def _if_it_fits[T](self, name: str, evaluate: Callable[[torch.nn.Module], T]) -> T | None:
        """Runs `evaluate` on the model. If memory runs out, it warns and returns None."""
        if self._task.files.are_rows_deleted():
            return None
        try:
            return evaluate(self._model)
        except (MemoryError, RuntimeError) as error:
            if not is_survivable(error, self._model):
                raise
        self._control.post(messages.Remarked(f"one {name} is skipped: it ran out of memory"))
        return None


class _Saved(BaseModel):
    """The content of the file. Only results of the same release and precision are comparable."""

    release: str
    precision: str
    by_digest: dict[str, list[JsonValue]]


def restore_example_results(task: Task, precision: str) -> None:
    """Gives the task the results that an earlier process has computed in this precision."""
    path = task.files.data / EXAMPLE_RESULTS_FILE
    content = read_small(path) if path.exists() else None
    if content is None:
        return
    try:
        saved = _Saved.model_validate(json.loads(content))
    except ValueError:
        warn_skipped(path, "is damaged")
        return
    if (saved.release, saved.precision) == (version("p2pdiloco"), precision):
        task.evaluation_cache.restore(saved.by_digest)


def keep_example_results(
    task: Task,
    precision: str,
    on_count: Callable[[int, int], object],
    now: Callable[[], float] = time.monotonic,
) -> None:
    """Restores the task's results, and from now on saves and counts them as they are computed.

    `on_count` gets the number of examples that are done, and the number in the whole sample.
    """
    restore_example_results(task, precision)
    counted_at = now()
    unsaved_s = 0.0

    def on_progress(num_done: int, num_examples: int, is_new: bool) -> None:
        nonlocal counted_at, unsaved_s
        if is_new:
            unsaved_s += now() - counted_at
        if unsaved_s >= UNSAVED_S_MAX:
            _save(task, precision)
            unsaved_s = 0.0
        counted_at = now()
        on_count(num_done, num_examples)

    task.evaluation_cache.on_progress = on_progress


def _save(task: Task, precision: str) -> None:
    path = task.files.data / EXAMPLE_RESULTS_FILE
    results = task.evaluation_cache.by_digest
    # It uses `json`, because pydantic's own writer loses NaN.
    saved = {"release": version("p2pdiloco"), "precision": precision, "by_digest": results}
    with logging_store_errors():
        with disk_access(path):
            path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, json.dumps(saved).encode(), ())
