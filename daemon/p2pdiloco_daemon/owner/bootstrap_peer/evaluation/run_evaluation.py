"""Builds the parts with which the owner's node evaluates the run, and connects them to the node.

They keep the curve of the held-out loss and the best model, check unwitnessed work, stop the run
early or by its deadline, and conclude it.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import own_result_budget_s
from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer, BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.deadline_keeper import DeadlineKeeper, DeadlineSigner
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.conclusion import Conclusion
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_loop import POLL_S, EvaluationLoop
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_process import (
    ProcessOptions,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import (
    ModelProcess,
    NoLearner,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.obstacles import Obstacles, obstacles_of
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.result_publisher import ResultPublisher
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_result import RunResult
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import CurveWriter
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import with_changes
from p2pdiloco_daemon.owner.bootstrap_peer.retention import CheckpointRetention
from p2pdiloco_daemon.owner.bootstrap_peer.workloads.interface import BootstrapWorkload
from p2pdiloco_daemon.owner.bootstrap_peer.workloads.rl import RlBootstrapWorkload
from p2pdiloco_daemon.owner.preflight.forecast import read_evaluated_work
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.findings import Remaining
from p2pdiloco_daemon.status.whole_run import Evaluation, GeneralResult
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.system.progress import Count, CountFollower, Meter
from p2pdiloco_daemon.training.assembly import OpenNode
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LoadedModel
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

_REMAINING_LABELS: dict[Remaining | None, str] = {
    Remaining.CHECK: "Waiting to check the last work",
    Remaining.EVALUATION: "Waiting to evaluate the final model",
    Remaining.RESULTS: "Waiting for the members' results",
    Remaining.EXPORT: "Exporting the model",
}
"""The labels of the meter that times the remaining work, shown while no evaluation has a meter."""

logger = logging.getLogger(__name__)


async def find_obstacles(options: BootstrapPeerOptions) -> Obstacles:
    if options.flags.no_evaluate:
        return Obstacles("this peer was started with --no-evaluate")
    is_loaded = options.preloader.free is not None  # The check's process still holds the model.
    return await obstacles_of(options.signed.spec, options.device, is_loaded=is_loaded)


class RunEvaluation:
    """The evaluation of a run on its owner's node. The constructor reads files, and blocks."""

    def __init__(
        self,
        peer: BootstrapPeer,
        node: OpenNode,
        curves: CurveWriter,
        retention: CheckpointRetention | None,
        obstacles: Obstacles,
    ) -> None:
        options = peer.options
        spec = options.signed.spec
        shell = node.shell
        self.obstacles = obstacles
        self.export = CountFollower()
        """The progress of the export, which `train` supplies."""
        self._options = options
        self._shell = shell
        self._retention = retention
        self._learning = peer.learning
        self._is_on = obstacles.why_not_evaluated is None
        self._remaining_timer = CountFollower()
        """Shows how long the present step after the training has taken so far."""
        if node.average:
            node.average.is_evaluated = self._is_on
        scale = Scale.of_run(spec)
        self._evaluator = Evaluator(
            options.directory, shell.node, shell.storage, curves, scale, node.average, retention
        )
        self._evaluator.problem = obstacles.why_not_evaluated
        self.workload = _choose_workload(peer, shell, curves, self._evaluate_now)
        process_options = ProcessOptions(device=options.device)  # `ModelWork` adds the limits.
        self._model = ModelProcess(spec, options.directory, process_options)
        self._work = CountFollower()
        """The progress of the evaluation that is under way."""
        forecast = read_evaluated_work(options.directory, spec)
        work = options.time_limit.work if options.time_limit else None
        self._evaluations = EvaluationLoop(
            shell.node, self._evaluator, self._model, forecast, self._time_left_s, work
        )
        self.conclusion = Conclusion(
            peer, shell, self._evaluator, self._evaluations, self._publish, self._is_on
        )
        self.publisher = ResultPublisher(peer, shell, self._is_result_coming)
        self._deadline = None
        if options.time_limit:
            signer = DeadlineSigner(options, shell)
            self._deadline = DeadlineKeeper(options.time_limit, spec, shell, signer, self)
            peer.status.deadline = self._deadline.status
        shell.held_out_loss = self._held_out_loss
        if self.conclusion.results:
            peer.status.results = self.conclusion.results.rows
        peer.status.result = self.publisher.summary
        peer.status.general = self._general
        peer.status.remaining = self.conclusion.remaining
        peer.status.meters = self._meters

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        """Returns the work that runs beside the core, by task name."""
        background = self.conclusion.background_tasks() | self.workload.background_tasks()
        if self._deadline:
            background["deadline"] = self._deadline.run()
        if self._is_on:
            background["evaluation process"] = self._model.run()
            background["evaluation"] = self._evaluations.run()
            if self._options.flags.patience:
                background["early stopping"] = self._stop_early(self._options.flags.patience)
        return background

    async def use(self, learner: LoadedModel | NoLearner) -> None:
        """Tells the evaluation of the node's learner, or why it has none; see `ModelProcess`."""
        await self._model.use(learner)
        self._evaluations.wake_up()
        self._shell.changes.notify()

    def limit_process(self, options: ProcessOptions) -> None:
        """Sets what an evaluation process may use, if the node has no learner."""
        self._model.options = options

    def status(self) -> Evaluation:
        """Returns the evaluation's results and progress, for the status page."""
        evaluation = self._evaluator.status()
        if not self.conclusion.concluded.is_set():
            scorer = self._model.sentence
            evaluation = replace(evaluation, scorer=scorer, schedule=self._evaluations.reason)
        # A small sample's losses mislead, so their changes from the base are shown. A model that
        # is not pretrained needs none of that, since it starts with the same loss on any examples.
        is_pretrained = self._options.signed.spec.model.checkpoint is not None
        shows_changes = is_pretrained and self._evaluations.has_small_curve
        return with_changes(evaluation) if shows_changes else evaluation

    async def result(self) -> RunResult:
        """Returns the result of the finished run, as far as it is known. Raises P2PDilocoError."""
        is_evaluating = self._is_on and not self._evaluator.is_up_to_date
        result = await self._evaluator.result(is_evaluating)
        read = self._shell.node.read
        unchecked = read.unchecked_work()
        names = {each.name for each in unchecked if each.num_merges_before < result.num_merges}
        return replace(
            result,
            general=self.conclusion.own_general() or result.general,
            unchecked=tuple(sorted(names)),
            is_confirmed=read.progress().is_final,
        )

    async def result_with_all_members(self) -> RunResult | None:
        """Returns the last model in which all members had a part, if the run went on without one.

        Raises P2PDilocoError.
        """
        kept = self._retention.with_all_members if self._retention else None
        progress = self._shell.node.read.progress()
        has_lost_data = any(each.size for each in self._shell.node.read.attendance().left_behind)
        if not (self._retention and kept and has_lost_data):
            return None
        if not 0 < kept.tokens < progress.tokens_merged:
            return None
        end = progress.epoch, sum(target.version for target in kept.targets)
        anchors = await self._retention.anchors_of(kept)
        return RunResult(anchors=anchors, end=end, end_tokens=kept.tokens)

    def expected_result_s(self) -> float:
        """Estimates the time from the final model until its export, in a run with a deadline."""
        limit = self._options.time_limit
        assert limit
        if self.conclusion.results:  # Each member evaluates the base and the final model.
            losses_s = 2 * own_result_budget_s(limit.deadline.due_at - limit.deadline.set_at)
            return losses_s + limit.work.answers_s + limit.work.trained_answers_s
        return self._evaluations.expected_result_s() if self._is_on else 0.0

    def skip_evaluation(self) -> None:
        self.conclusion.skip_evaluation()

    async def _publish(self) -> None:
        try:
            await self.publisher.publish(await self.result(), self._evaluator.status())
        except P2PDilocoError as error:
            logger.warning("the members get no result: %s", error)

    def _is_result_coming(self) -> bool:
        """Whether a finished member should wait for the result. It need not wait out a pause."""
        awaits_partners = self._shell.node.read.progress().awaits_partners
        is_paused = self.conclusion.remaining() is Remaining.RESUME
        return not (self.conclusion.concluded.is_set() or is_paused or awaits_partners)

    def _time_left_s(self) -> float:
        return self._deadline.time_left_s() if self._deadline else math.inf

    def _general(self) -> GeneralResult | None:
        return self.conclusion.own_general() or self._evaluator.general()

    def _meters(self) -> list[Meter]:
        """Returns the meters of the evaluation or the export. Uncounted parts show their time."""
        own_result = self.conclusion.own_result
        own_meters = own_result.meters() if own_result else []
        self._work.take(self._model.count())
        is_counted = bool(self._work.meter or own_meters)
        label = None if is_counted else _REMAINING_LABELS.get(self.conclusion.remaining())
        self._remaining_timer.take(Count(label) if label else None)
        followers = (self._remaining_timer, self._work, self.export)
        meters = [*own_meters, *(each.meter for each in followers if each.meter)]
        return meters or (self._learning.report.meters() if self._learning else [])

    async def _held_out_loss(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        """Evaluates unwitnessed work for the core, or returns None if that is impossible."""
        return await self._evaluate_now(anchors) if self.workload.evaluates_loss else None

    async def _evaluate_now(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        return await self._evaluations.check(anchors) if self._is_on else None

    async def _stop_early(self, patience: int) -> None:
        """Orders the run to finish after `patience` evaluations without a new best model.

        The order is given once, and only upon a new evaluation. A run that the owner has extended
        therefore gets a chance to improve.
        """
        num_since_best = self._evaluator.num_evaluations_since_best
        while True:
            await asyncio.sleep(POLL_S)
            num_before = num_since_best
            num_since_best = self._evaluator.num_evaluations_since_best
            is_patience_spent = num_since_best > num_before and num_since_best >= patience
            if is_patience_spent and not self._shell.node.read.progress().is_ending:
                with logging_store_errors():
                    await asyncio.to_thread(self._options.issue, Finish())
                    evaluations = plural(num_since_best, "evaluation")
                    logger.warning("stopping early: no new best in %s", evaluations)
                    await asyncio.Event().wait()  # for ever, so that no second order follows


def _choose_workload(
    peer: BootstrapPeer,
    shell: NodeShell,
    curves: CurveWriter,
    evaluate: Callable[[Sequence[Vector]], Awaitable[object]],
) -> BootstrapWorkload:
    if peer.options.signed.spec.traits.rolls_out:
        return RlBootstrapWorkload(peer, shell, curves, evaluate)
    return BootstrapWorkload()
