"""Reports the task's score, and changes during training, to the daemon."""

from dataclasses import asdict, dataclass

import torch

from p2pdiloco.learn.compiled import CompiledLayers
from p2pdiloco.learn.expert_load import ExpertCounter
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.fit import Fit
from p2pdiloco.tasks.base import Score, Task
from p2pdiloco_daemon.learner import messages
from p2pdiloco_daemon.learner.control import LearnerSocket

ROUTING_STEPS = 20
"""The load of the experts is counted over so many steps, so that few are idle by chance. The first
windows are shorter, so that a slow learner has something to show."""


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
    """Tells the daemon the trainer's fit, the shard that it reads, and its experts' load."""

    _control: LearnerSocket
    _task: Task
    _trainer: LocalModel
    _why_fit: str
    _compiled: CompiledLayers | None = None
    _compilation: str = ""
    _fit: Fit | None = None
    _shard: int | None = None

    def __post_init__(self) -> None:
        self._experts = ExpertCounter(self._trainer.model)
        self._counted_from, self._window = self._trainer.num_steps, 1

    def report(self) -> None:
        self._report_routing()
        fit, shard = self._trainer.fit, self._task.shard
        if self._fit and fit != self._fit:
            self._why_fit = "a step ran out of memory"
        compilation = self._describe_compilation()
        if fit and (fit, compilation) != (self._fit, self._compilation):
            self._control.post(
                messages.Fitted(**asdict(fit), reason=self._why_fit, compilation=compilation)
            )
        if shard is not None and shard != self._shard:
            self._control.post(messages.ShardOpened(shard))
        self._fit, self._shard, self._compilation = fit, shard, compilation

    def _describe_compilation(self) -> str:
        if self._compiled is None:
            return ""
        problem = self._compiled.problem
        return "compiled" if problem is None else f"without --compile, which failed: {problem}"

    def _report_routing(self) -> None:
        step = self._trainer.num_steps
        if (steps := step - self._counted_from) < self._window:
            return
        if counts := self._experts.take():
            self._control.post(messages.Routed.of(step, steps, counts))
        self._counted_from, self._window = step, min(ROUTING_STEPS, 2 * self._window)
