"""Runs the process that holds the model on the owner's node, within the machine's limits.

That is the learner of `train`, which also evaluates, or else a process that only evaluates. A pause
stops it and frees its memory, while the node goes on admitting members and following the merges.
Pauses and limits come from `control`. Each change of the learner is passed to `evaluating.use`.
"""

import asyncio
import logging
import math
from statistics import fmean

import torch

from p2pdiloco.errors import UserError
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.member.learning import Learning
from p2pdiloco_daemon.member.provision.own_data import own_paths, tokenize
from p2pdiloco_daemon.member.stage_reports import report_of
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_process import ProcessOptions
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import NoLearner
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_evaluation import RunEvaluation
from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.status.stages import MemberStage, StageReport
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.training.assembly import OpenNode
from p2pdiloco_daemon.training.learner.messages import StepsDone
from p2pdiloco_daemon.training.learner.supervision.learner import LearnerEvent

logger = logging.getLogger(__name__)


class ModelWork:
    """Starts and stops the learner of the owner's node, and tells the evaluation where it is."""

    def __init__(self, peer: BootstrapPeer, node: OpenNode, evaluating: RunEvaluation) -> None:
        self.means_to_train = peer.learning is not None
        """Whether the node trains, or will do so after a pause."""
        self.is_unloaded = asyncio.Event()
        """Set while the node has no learner."""
        self.is_unloaded.set()
        self.losses = Curve()
        """The mean training loss between two merges, over the run's merged tokens."""
        self._peer = peer
        self._control = peer.control
        self._node = node
        self._evaluating = evaluating
        self._concluded = evaluating.conclusion.concluded
        self._new_losses: list[float] = []
        self._tokens_at_last_point: int | None = None

    async def run(self) -> None:
        """Works whenever no pause holds, until the owner leaves the run.

        Raises UserError if the node cannot train, although the owner has given options for that.
        """
        control = self._control
        while not control.has_left:
            if control.status.pause:
                await self._wait_out_pause()
                continue
            control.begin()
            await self._take_limits()
            await first_of(self._work(), control.until(lambda: control.must_stop))
            await control.end()
        self.means_to_train = False
        await self._do_without_learner(NoLearner.NONE)

    def stage(self) -> StageReport:
        """Returns this node's stage and result, as a member would report them.

        It names no obstacle, since the owner sees this node's problems at first hand.
        """
        status = self._peer.status
        result = self._peer.learning.result if self._peer.learning else None
        if self._node.shell.finished.is_set() and not self.is_unloaded.is_set() and result:
            return result.report()
        if not self.is_unloaded.is_set():
            return StageReport(stage=report_of(status.causes(), status.provision).stage)
        if self._node.shell.finished.is_set():
            return StageReport(stage=MemberStage.FINISHED)
        is_paused = self._control.status.pause is not None
        return StageReport(stage=MemberStage.PAUSED if is_paused else MemberStage.STOPPED)

    async def _wait_out_pause(self) -> None:
        control = self._control
        pause = control.status.pause
        assert pause
        await self._do_without_learner(NoLearner.PAUSED)
        logger.info(
            "this machine neither trains nor evaluates. %s", pause.sentence, extra=ESSENTIAL
        )
        await control.until(lambda: control.status.pause != pause)

    async def _do_without_learner(self, why: NoLearner) -> None:
        """Frees the model that the check has left for a learner, and tells the evaluation."""
        await self._peer.options.preloader.end()
        await self._evaluating.use(why)

    async def _take_limits(self) -> None:
        """Applies the limits on threads and memory to the merges and to the evaluation."""
        options = self._peer.options
        control = self._control
        # A supervised peer that does not train leaves the cores to the nodes beside it.
        is_modest = options.flags.supervisor_fd is not None and options.learner is None
        threads = 1 if is_modest else control.threads
        process_options = ProcessOptions(
            device=options.device,
            threads=threads,
            limit_bytes=control.limits.memory_bytes,
            forkserver=options.forkserver,
        )
        self._evaluating.limit_process(process_options)
        await self._node.shell.storage.compute(torch.set_num_threads, threads)

    async def _work(self) -> None:
        """Trains whenever the run needs that. It returns only if a pause is to follow."""
        learning = self._peer.learning
        shell = self._node.shell
        self.means_to_train = learning is not None
        while learning and self.means_to_train:
            if not self._needs_learner():
                await self._do_without_learner(NoLearner.NONE)
                await shell.changes.until(self._needs_learner)
            try:
                await self._learn(learning)
            except _CannotStart as failure:
                if await asyncio.to_thread(self._control.retries_after, failure.error):
                    return
                self._give_up(failure.error)
            if self._control.must_stop:
                return
        await self._do_without_learner(NoLearner.NONE)
        await asyncio.Event().wait()  # This waits until `run` cancels it.

    def _needs_learner(self) -> bool:
        return self._peer.options.serves_final_model or not self._concluded.is_set()

    async def _learn(self, learning: Learning) -> None:
        """Runs the learner for as long as it is needed, unless the limit on memory is too low."""
        self.is_unloaded.clear()
        try:
            with self._node.shell.learning():
                await self._evaluating.use(NoLearner.STARTING)
                if await self._prepare(learning):
                    await self._run_learner(learning)
        finally:
            self.is_unloaded.set()

    async def _prepare(self, learning: Learning) -> bool:
        """Returns whether the learner may start, and if so tokenizes the owner's own data."""
        spec = self._peer.options.signed.spec
        options = learning.options
        try:
            if not await learning.admit():
                return False
            if spec.data.source == "own":
                files = RunFiles.in_directory(options.directory)
                report = self._peer.status.provision
                paths = await asyncio.to_thread(own_paths, files, options.flags.data)
                report.set_data_source(f"{', '.join(paths)}, which never leaves this machine")
                await tokenize(spec, files, paths, (), report, options.forkserver)
                await self._node.count_data(announces=True)
        except UserError as error:
            raise _CannotStart(error) from error
        return True

    async def _run_learner(self, learning: Learning) -> None:
        evaluating = self._evaluating
        async with learning.running(self._node, self._take_loss) as learner:
            evaluating.conclusion.own_result = learning.result
            await evaluating.use(learning.workload.evaluator(learner))
            try:
                if self._peer.options.serves_final_model:
                    await asyncio.Event().wait()
                await self._concluded.wait()
            finally:
                if not self._concluded.is_set():
                    evaluating.conclusion.own_result = None
                await evaluating.use(NoLearner.STARTING)

    def _give_up(self, error: UserError) -> None:
        """Leaves the training to the other members, unless the owner has asked for it here."""
        if self._peer.options.must_train:
            raise UserError(f"this machine cannot train: {error}") from error
        self.means_to_train = False
        logger.warning("`train` does not train here: %s", error)
        if not self._node.shell.node.read.progress().is_ending:
            logger.warning(
                "other members can continue, and `train` exports at the end; Ctrl-C stops it"
            )

    def _take_loss(self, event: LearnerEvent) -> None:
        """Collects the learner's losses, and adds a point to the curve after each merge."""
        if not (isinstance(event, StepsDone) and math.isfinite(event.loss)):
            return
        self._new_losses.append(event.loss)
        tokens = self._node.shell.node.read.progress().tokens_merged
        if tokens != self._tokens_at_last_point:
            self.losses.add(tokens, fmean(self._new_losses))
            self._tokens_at_last_point = tokens
            self._new_losses.clear()


class _CannotStart(Exception):
    """The learner was not started, as for lack of memory or of the owner's data."""

    def __init__(self, error: UserError) -> None:
        super().__init__(error)
        self.error = error
