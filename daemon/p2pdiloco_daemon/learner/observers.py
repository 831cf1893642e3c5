"""Tell the daemon how the task is doing: its score, and what changes while it trains."""

from dataclasses import asdict, dataclass

import torch

from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.fit import Fit
from p2pdiloco.tasks.base import Score, Task
from p2pdiloco_daemon.learner import messages
from p2pdiloco_daemon.learner.control import Control


@dataclass
class TaskEvaluator:
    """Evaluates the local model with the run's task."""

    _task: Task
    _model: torch.nn.Module

    def score(self) -> Score | None:
        return self._task.score(self._model)

    def predictions(self) -> bytes:
        return self._task.predictions(self._model) if self._task.spec.sync.gossips else b""


@dataclass
class ChangeReporter:
    """Tells the daemon how the trainer fits the machine and which shard it reads."""

    _control: Control
    _task: Task
    _trainer: LocalModel
    _why_fit: str
    _fit: Fit | None = None
    _shard: int | None = None

    def report(self) -> None:
        fit, shard = self._trainer.fit, self._task.shard
        if fit and fit != self._fit:
            reason = "a step ran out of memory" if self._fit else self._why_fit
            self._control.post(messages.Fitted(**asdict(fit), reason=reason))
        if shard is not None and shard != self._shard:
            self._control.post(messages.ShardOpened(shard))
        self._fit, self._shard = fit, shard
