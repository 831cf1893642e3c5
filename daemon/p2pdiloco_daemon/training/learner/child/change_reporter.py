"""Reports changes in training from the learner process to the daemon."""

from dataclasses import dataclass

from p2pdiloco.learn.compiled import CompiledLayers
from p2pdiloco.learn.inner_loop import FittedLoop
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.experts import ExpertCounter
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket

ROUTING_STEPS = 20
"""The load of the experts is counted over windows of this many steps, so that few experts look idle
by chance. The first windows are shorter, so that a slow learner soon has something to show."""


@dataclass
class ChangeReporter:
    """Tells the daemon of changes in the trainer's fit, remarks, data shard and expert load."""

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
        self._counted_from = self._trainer.num_steps
        self._window = 1
        self._remarks: set[str] = set()

    def report(self) -> None:
        """Sends whatever has changed since the last call. It is called after every step."""
        self._report_routing()
        self._report_remarks()
        fit = self._trainer.fit
        shard = self._task.shard
        if fit and fit != self._fit:
            self._why_fit = self._reason_for(fit)
        compilation = self._describe_compilation()
        if fit and (fit, compilation) != (self._fit, self._compilation):
            budget = fit.budget or fit.checkpointed_budget
            self._control.post(
                messages.Fitted(
                    fit.precision,
                    fit.micro_batch_size,
                    fit.gradient_checkpointing,
                    self._why_fit,
                    compilation,
                    budget.num_tokens if budget else 0,
                    fit.offloads_activations,
                    fit.num_streamed_layers,
                    checkpoints_every_pass=fit.budget is None,
                )
            )
        if shard is not None and shard != self._shard:
            self._control.post(messages.ShardOpened(shard))
        self._fit = fit
        self._shard = shard
        self._compilation = compilation

    def _describe_compilation(self) -> str:
        if self._compiled is None:
            return ""
        problem = self._compiled.problem
        return "compiled" if problem is None else f"without --compile, which failed: {problem}"

    def _reason_for(self, fit: Fit) -> str:
        """Returns why the trainer has changed to this fit, in words."""
        last = self._fit
        if last is None:
            return self._why_fit
        has_shrunk = (
            fit.micro_batch_size < last.micro_batch_size
            or (fit.gradient_checkpointing and not last.gradient_checkpointing)
            or (last.budget and not fit.budget)
            or (last.checkpointed_budget and not fit.checkpointed_budget)
        )
        return "a step ran out of memory" if has_shrunk else "there is memory for it again"

    def _report_remarks(self) -> None:
        if isinstance(self._trainer, FittedLoop):
            for text in sorted(self._trainer.remarks - self._remarks):
                self._control.post(messages.Remarked(text))
                self._remarks.add(text)

    def _report_routing(self) -> None:
        """Sends the experts' token counts once a window is full, and lengthens the next window."""
        step = self._trainer.num_steps
        steps = step - self._counted_from
        if steps < self._window:
            return
        counts = self._experts.take()
        if counts:
            self._control.post(messages.Routed.of(step, steps, counts))
        self._counted_from = step
        self._window = min(ROUTING_STEPS, 2 * self._window)
