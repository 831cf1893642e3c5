"""Evaluates the model in the learner process."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch

from p2pdiloco.learn.evaluate import is_survivable
from p2pdiloco.tasks.base import Score, Task
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.answers import responses_of
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket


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
