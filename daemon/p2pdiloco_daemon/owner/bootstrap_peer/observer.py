"""Runs the core without a learner (the observer), so that the bootstrap peer follows the merges.

The observer holds the newest model as any member does. This module adds the work that only the
bootstrap peer does with that model: it evaluates it, keeps states for a rollback, counts each
member's tokens, writes the curves, and tells the owner the result.

It also acts on the owner's amendments of the learning rates or the run's length, and on rollbacks.
With early stopping or a deadline, the observer gives orders itself.

Start at `running_observer`, which builds the `Observer` and starts its `background_tasks`. One of
them, `_follow_ends`, takes the steps from the last merge to the result.
"""

import asyncio
import logging
import math
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from functools import partial

from aiohttp import web

from p2pdiloco.errors import PayloadError, StoreError
from p2pdiloco.learn.member_result import model_tag
from p2pdiloco.node import Node
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import own_result_budget_s
from p2pdiloco.protocol.deadline import is_move
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Finish, Order
from p2pdiloco_bootstrap.http.app import BOOTSTRAP_ROLE, GenesisContent
from p2pdiloco_bootstrap.http.peer_api import RecordsPage
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.transport.serving import Body
from p2pdiloco_daemon.owner.bootstrap_peer.absences import AbsenceWatcher
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.deadline.keeper import DeadlineKeeper
from p2pdiloco_daemon.owner.bootstrap_peer.deadline.signer import DeadlineSigner
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child import (
    why_no_room,
    why_not_evaluated,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_loop import POLL_S, EvaluationLoop
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.own_learner import OwnLearner, Presence
from p2pdiloco_daemon.owner.bootstrap_peer.farewell import farewell
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import Scale
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import CurveWriter, scalars_of
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import read_deadline_file
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import SKIP_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.scores import with_changes
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_results import MemberResults
from p2pdiloco_daemon.owner.bootstrap_peer.members.tally import Tally
from p2pdiloco_daemon.owner.bootstrap_peer.retention import CheckpointRetention
from p2pdiloco_daemon.owner.bootstrap_peer.workloads.interface import BootstrapWorkload
from p2pdiloco_daemon.owner.bootstrap_peer.workloads.rl import RlBootstrapWorkload
from p2pdiloco_daemon.owner.preflight.evaluation_forecast import read_forecast
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.own_training import OwnTraining
from p2pdiloco_daemon.status.progress_line import show_progress
from p2pdiloco_daemon.status.states import Remaining
from p2pdiloco_daemon.status.whole_run import Account, Evaluation, GeneralResult
from p2pdiloco_daemon.storage.content_source import NodeContent
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.write_budget import own_budget
from p2pdiloco_daemon.system.progress import Count, CountFollower, Meter
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.training.assembly import GOODBYE_S, OpenNode, open_node, open_storage
from p2pdiloco_daemon.training.learner.comparison import StoredGeneral, read_general, write_general
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.memory.resources import write_cache_to_follow
from p2pdiloco_daemon.training.shell.finish import final_model_saved
from p2pdiloco_daemon.training.shell.link_reports import report_uplink_capacity
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.training.shell.periodic import OBSERVER_ROLE, discover

CURVES_PERIOD_S = 10.0
"""The time between two points of the curves. The event files then grow by at most 2 MB a day."""

_REMAINING_LABELS: dict[Remaining | None, str] = {
    Remaining.CHECK: "Waiting to check the last work",
    Remaining.EVALUATION: "Waiting to evaluate the final model",
    Remaining.RESULTS: "Waiting for the members' results",
    Remaining.EXPORT: "Exporting the model",
}
"""The labels of the meter that times the remaining work, shown while no evaluation has a meter."""

logger = logging.getLogger(__name__)


class ObserverContent(NodeContent):
    """Serves what any node serves, plus the initial weights and the target of a rollback.

    Both come from files of their own, since the node's store keeps only recent versions.
    """

    def __init__(
        self, signed_spec: bytes, node: Node, storage: NodeStorage, genesis: GenesisContent
    ) -> None:
        super().__init__(signed_spec, node, storage)
        self._genesis = genesis

    async def records(self, fragment: int, since: int) -> RecordsPage | None:
        """Returns the fragment's merge records, and the snapshots from which a peer can start.

        An epoch is the number of the rollback under which a merge was made.
        """
        chain = self._node.read.fragment(fragment).chain if self._knows(fragment) else None
        if chain is None:
            return await self._genesis.records(fragment, since)
        head = chain.head
        if head is None or head.epoch == self._node.read.progress().epoch:
            return await super().records(fragment, since)
        # The owner has ordered a rollback, and no merge has followed it yet. The page then always
        # includes the head's record, and offers the kept state as the snapshot of that version.
        page = await super().records(fragment, min(since, head.version - 1))
        if page and await self._kept_part(fragment, head.state_digest):
            return replace(page, snapshots=((head.version, head.state_digest),))
        return page

    async def state(self, fragment: int, version: int, digest: str) -> Body | None:
        body = await super().state(fragment, version, digest)
        body = body or await self._genesis.state(fragment, version, digest)
        return body or await self._kept_part(fragment, digest)

    async def _kept_part(self, fragment: int, digest: str) -> Body | None:
        """Locates the fragment in a kept state. Kept states are served only after a rollback."""
        is_rolled_back = self._knows(fragment) and self._node.read.progress().rollback_targets
        kept = self._storage.kept if is_rolled_back else None
        return await self._storage.disk.run(kept.state_part, fragment, digest) if kept else None


class Observer:
    """The bootstrap peer's node, which follows the merges, with its evaluation and bookkeeping.

    The constructor reads the directory, and blocks.
    """

    def __init__(
        self,
        peer: BootstrapPeer,
        node: OpenNode,
        curves: CurveWriter,
        why_not_evaluated: str | None,
    ) -> None:
        options = peer.options
        shell = node.shell
        self.shell = shell
        self.why_not_evaluated = why_not_evaluated
        """Why this peer evaluates nothing, or None if it does evaluate."""
        self.no_room: str | None = None
        """Why this machine lacked the memory to evaluate without a learner when the peer
        started. A learner on this machine may evaluate all the same."""
        self.concluded = asyncio.Event()
        """Set once the owner has been told the result, and cleared if the run continues."""
        self.own = OwnTraining()
        """The progress of the owner's own node, if `train` runs one."""
        self.export = CountFollower()
        """The progress of the export, which `train` supplies."""
        self.is_exported = not options.exports
        """Whether the command has no export left to do. `train` sets it."""
        self._remaining_timer = CountFollower()
        """Shows how long the present step after the training has taken so far."""
        self._peer = peer
        self._node = node
        self._curves = curves
        self._told_at_tokens: int | None = None
        """The merged tokens of the last result that the owner was told."""
        self._tally = Tally(options.directory)
        self._retention = None
        # States are kept only in a robust run, since no other can be rolled back.
        if shell.node.config.is_robust:
            self._retention = CheckpointRetention(options.owner_files, shell.node, shell.storage)
        self._absences = None
        if self._retention and options.signed.spec.keeps_roster:
            self._absences = AbsenceWatcher(shell.node, self._retention, options.export_command)
        if node.average:
            node.average.is_evaluated = why_not_evaluated is None
        self._evaluator = Evaluator(
            options.directory,
            shell.node,
            shell.storage,
            curves,
            Scale.of_run(options.signed.spec),
            node.average,
            self._retention,
        )
        self._evaluator.problem = self.why_not_evaluated
        # A supervised peer, such as the demo's, leaves the cores to the nodes beside it.
        threads = usable_cores() if options.flags.supervisor_fd is None else 1
        spec = options.signed.spec
        self.workload = _choose_workload(peer, shell, curves, self._evaluate_now)
        self._learner = OwnLearner(
            spec, options.directory, options.node_directory, threads, options.device
        )
        forecast = read_forecast(options.directory)
        work = options.time_limit.work if options.time_limit else None
        self._evaluations = EvaluationLoop(
            shell.node, self._evaluator, self._learner, forecast, self._time_left_s, work
        )
        shell.held_out_loss = self._held_out_loss
        shell.check_interval_s = self._learner.check_interval_s
        self.results = None
        if spec.data.source == "own" and spec.traits.has_held_out:
            accuracy_name = spec.traits.accuracy_name
            self.results = MemberResults(peer.registry, self._final_model_tag, accuracy_name)
            peer.status.results = self.results.rows
        self._own_general: StoredGeneral | None = None
        """In a run on own data, what this machine's node has found on the general chats."""
        peer.status.general = self._general
        peer.status.remaining = self.remaining
        peer.status.meters = self._meters
        self._deadline = None
        if options.time_limit:
            signer = DeadlineSigner(options, shell)
            self._deadline = DeadlineKeeper(options.time_limit, spec, shell, signer, self)
            peer.status.deadline = self._deadline.status

    @property
    def is_skipping(self) -> bool:
        return self._evaluations.skipping.is_set()

    def skip_evaluation(self) -> None:
        """Makes the run's end wait for checks, but for no evaluation and no member's result.

        It holds from now on, also before the last step, until a run that has ended is extended.
        """
        self._evaluations.skipping.set()
        self._evaluations.wake_up()
        if self.results:
            self.results.end_wait()

    def expected_result_s(self) -> float:
        """Estimates the time from the final model until its export, in a run with a deadline."""
        limit = self._peer.options.time_limit
        assert limit
        if self.results:  # Each member evaluates the base and the final model.
            losses_s = 2 * own_result_budget_s(limit.deadline.due_at - limit.deadline.set_at)
            return losses_s + limit.work.answers_s + limit.work.trained_answers_s
        return 0.0 if self.why_not_evaluated else self._evaluations.expected_result_s()

    def _time_left_s(self) -> float:
        return self._deadline.time_left_s() if self._deadline else math.inf

    async def until_skipping(self) -> None:
        await self._evaluations.skipping.wait()

    def remaining(self) -> Remaining | None:
        """Returns what is left to do once the training is over, or None."""
        is_finished = self.shell.node.is_finished
        lacks_result = is_finished and not self._is_evaluated
        has_last_check = self._evaluations.has_check and self._is_training_over()
        if (lacks_result or has_last_check) and self._learner.presence is Presence.PAUSED:
            return Remaining.RESUME
        if has_last_check:
            return Remaining.CHECK
        if lacks_result:
            return Remaining.EVALUATION
        if self.results and self.results.is_waiting:
            return Remaining.RESULTS
        return Remaining.EXPORT if is_finished and not self.is_exported else None

    def _is_training_over(self) -> bool:
        """Whether this peer sees that the run is ending, or a member reports that it has ended.

        A member knows it first if its last work still awaits this peer's check.
        """
        read = self.shell.node.read
        log = read.orders()
        current = (len(log.orders), log.checksum)
        heartbeats = filter(None, (each.heartbeat for each in read.members()))
        # A member that lacks an order may not know that the run was extended.
        has_member_ended = any(
            each.is_drained and (each.orders or (0, 0)) == current for each in heartbeats
        )
        return read.progress().is_ending or has_member_ended

    def _meters(self) -> list[Meter]:
        """Returns the meters of the evaluation or the export. Uncounted parts show their time."""
        has_evaluation_meter = self._learner.work.meter is not None
        label = None if has_evaluation_meter else _REMAINING_LABELS.get(self.remaining())
        self._remaining_timer.take(Count(label) if label else None)
        followers = (self._remaining_timer, self._learner.work, self.export)
        return [each.meter for each in followers if each.meter]

    def _final_model_tag(self) -> int | None:
        """Returns the tag that identifies the final model, or None until the run has finished."""
        return model_tag(self.shell.node.read.heads()) if self.shell.finished.is_set() else None

    async def _held_out_loss(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        """Evaluates a model for the core's trial of unwitnessed work, or returns None if it
        cannot."""
        return await self._evaluate_now(anchors) if self.workload.evaluates_loss else None

    async def _evaluate_now(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        return None if self.why_not_evaluated else await self._evaluations.check(anchors)

    def application(self, genesis: GenesisContent) -> web.Application:
        """Returns the peer API that this node serves."""
        shell = self.shell
        packed = self._peer.options.signed.pack()
        return self._node.application(ObserverContent(packed, shell.node, shell.storage, genesis))

    async def discover(self, host: Host) -> None:
        """Announces this peer in the DHT and looks for members, until cancelled."""
        membership_id = self._peer.node_dir.membership_id
        roles = (BOOTSTRAP_ROLE, OBSERVER_ROLE)
        await discover(
            host, membership_id, self.shell, self.shell.storage, self._node.rediscover, roles
        )

    async def keep_state_before(self, orders: Sequence[Order]) -> None:
        """Keeps the current model for a rollback, if one of these new orders is an amendment.

        The many amendments for a deadline do not count, since they would displace all other states.
        """
        if self._retention and orders:
            stored = await asyncio.to_thread(read_deadline_file, self._peer.options.directory)
            await self._retention.keep_before(o for o in orders if not is_move(o, stored.moves))

    async def update_registry(self) -> None:
        """Updates the registry of members from the core's view, and logs who has come or gone.

        It also adds new merges to the tally of each member's tokens, and saves that.
        """
        node = self.shell.node
        storage = self.shell.storage
        registry = self._peer.registry
        chains = [fragment.chain for fragment in node.read.fragments()]
        known = {*registry.entries, *node.read.peers()}
        targets = node.read.progress().rollback_targets
        await storage.disk.run(self._tally.update, chains, known, targets)
        registry.take_node(node, self._tally.tokens, self._tally.refusals)
        registry.update_run(is_ending=node.read.progress().is_ending or bool(self.remaining()))
        for line in registry.news(node):
            self.shell.tell(line, logger)
        storage.disk.save("tally", self._tally.save)
        addresses = await storage.disk.run(storage.load_peers)
        registry.take_addresses(addresses[peer] for peer in addresses if node.read.is_alive(peer))

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        """Returns the work that runs beside the core, by task name."""
        shell = self.shell
        background = self._node.background_tasks() | {
            "curves": self._write_curves(),
            "the end": self._follow_ends(),
            "missing members": self._tell_of_missing_members(),
            "paused end": self._tell_of_pause(),
            "skip requests": self._take_skip_requests(),
        }
        # Only a peer that no other process supervises shows a progress line.
        if self._peer.options.flags.supervisor_fd is None:
            background["progress"] = show_progress(
                self._peer.status.build, lambda: self.own.last_report.words
            )
        peer = self._peer
        background["uplink"] = report_uplink_capacity(
            shell, peer.exchange, peer.traffic, peer.network
        )
        if self._deadline:
            background["deadline"] = self._deadline.run()
        if self._retention:
            background["kept states"] = self._retention.run()
        if self._absences:
            background["absences"] = self._absences.run()
            background["waits"] = self._absences.tell_of_waits()
        background |= self.workload.background_tasks()
        if not self.why_not_evaluated:
            starts_node = self._peer.options.starts_node
            background["own learner"] = self._learner.watch(self.concluded, starts_node)
            background["evaluation"] = self._evaluations.run()
            patience = self._peer.options.flags.patience
            if patience:
                background["early stopping"] = self._stop_early(patience)
        return background

    def invite_name_of(self, peer: PeerId) -> str | None:
        return self._peer.registry.invite_name_of(peer)

    def evaluation(self) -> Evaluation:
        """Returns the evaluation's results and progress, for the status page."""
        scorer = None if self.concluded.is_set() else self._learner.presence.value
        schedule = None if self.concluded.is_set() else self._evaluations.reason
        evaluation = replace(self._evaluator.status(), scorer=scorer, schedule=schedule)
        # A new model's first loss is the same on any examples, so its change would say no more.
        is_pretrained = self._peer.options.signed.spec.model.checkpoint is not None
        shows_changes = is_pretrained and self._evaluations.has_small_curve
        return with_changes(evaluation) if shows_changes else evaluation

    def _general(self) -> GeneralResult | None:
        """Returns the result on the general chats, preferring the own node's on the final model."""
        own = self._own_general
        if own and own.model == self._final_model_tag():
            return own.result
        return self._evaluator.general()

    async def _take_own_general(self) -> None:
        """Copies the result of this machine's node, for the terminal, the page and the card."""
        options = self._peer.options
        if options.node_directory:
            self._own_general = await asyncio.to_thread(read_general, options.node_directory)
        if self._own_general:
            with logging_store_errors():
                await asyncio.to_thread(write_general, options.directory, self._own_general)

    def accounts(self) -> Sequence[Account]:
        return self._peer.registry.accounts(self._peer.orders)

    def refused_newcomers(self) -> Sequence[str]:
        return self._peer.registry.run.refused_newcomers

    async def _write_curves(self) -> None:
        """Adds the swarm's figures to the TensorBoard curves whenever the merged tokens change."""
        node = self.shell.node
        disk = self.shell.storage.disk
        written = node.read.progress().tokens_merged
        while True:
            await asyncio.sleep(CURVES_PERIOD_S)
            tokens = node.read.progress().tokens_merged
            if tokens != written:
                scalars = scalars_of(node)
                if self.own.last_report.is_training and self.own.loss is not None:
                    scalars["loss/training"] = self.own.loss
                disk.save("curves", self._curves.add, tokens, scalars)
                written = tokens

    async def _stop_early(self, patience: int) -> None:
        """Orders the run to finish after `patience` evaluations without a new best model.

        The order is given once, and only upon a new evaluation. A run that the owner has extended
        therefore gets a chance to improve.
        """
        options = self._peer.options
        num_since_best = self._evaluator.num_evaluations_since_best
        while True:
            await asyncio.sleep(POLL_S)
            num_before = num_since_best
            num_since_best = self._evaluator.num_evaluations_since_best
            is_patience_spent = num_since_best > num_before and num_since_best >= patience
            if is_patience_spent and not self.shell.node.read.progress().is_ending:
                with logging_store_errors():
                    await asyncio.to_thread(options.issue, Finish())
                    evaluations = plural(num_since_best, "evaluation")
                    logger.warning("stopping early: no new best in %s", evaluations)
                    await asyncio.Event().wait()  # for ever, so that no second order follows

    async def _tell_of_missing_members(self) -> None:
        """Logs which missing members the end of the run is waiting for.

        We log it here, because the bootstrap peer does not log the core's notes, and the progress
        line truncates long messages.
        """
        told = ""
        while True:
            await asyncio.sleep(POLL_S)
            progress = self.shell.node.read.progress()
            if progress.awaits_partners and progress.end_explanation != told:
                told = progress.end_explanation
                logger.warning("%s", told)

    async def _tell_of_pause(self) -> None:
        """Says when the end waits for this machine, to check unwitnessed work or for the result."""

        def is_held_up() -> bool:
            is_paused = self._learner.presence is Presence.PAUSED
            is_ending = self.shell.node.read.progress().is_ending
            return is_paused and is_ending and not self.concluded.is_set()

        while True:
            await self.shell.changes.until(is_held_up)
            self._say(
                "the training is over, but its evaluation waits while this machine's node is "
                "paused; `p2pdiloco resume` starts it, and `p2pdiloco finish --skip-evaluation` "
                "skips it"
            )
            await self.shell.changes.until(lambda: not is_held_up())

    async def _take_skip_requests(self) -> None:
        """Skips the evaluation whenever `finish --skip-evaluation` has left its file."""
        request = self._peer.options.directory / SKIP_FILE
        while True:
            with suppress(OSError):  # There is no request.
                await asyncio.to_thread(request.unlink)
                self.skip_evaluation()
            await asyncio.sleep(POLL_S)

    async def _follow_ends(self) -> None:
        """Concludes each end of the run. If the run continues, its conclusion is abandoned."""
        while True:
            await self.shell.finished.wait()
            tokens = self.shell.node.read.progress().tokens_merged
            await first_of(self._conclude(tokens), self._until_continued(tokens))
            self.concluded.clear()
            if not self.shell.node.read.progress().is_ending:
                self._evaluations.skipping.clear()

    async def _until_continued(self, tokens: int) -> None:
        shell = self.shell
        await shell.changes.until(
            lambda: (
                not shell.finished.is_set() or shell.node.read.progress().tokens_merged != tokens
            )
        )

    async def _conclude(self, tokens: int) -> None:
        """Awaits the final evaluation and the members' results, and tells the owner the result.

        It then sets `concluded`, and returns only if the held model needs another evaluation.
        """
        if not self._is_evaluated:
            if not self.is_skipping:
                self._say("the run has ended; evaluating the final model ...")
            self._evaluations.wake_up()
            await self._evaluations.changes.until(lambda: self._is_evaluated)
        if tokens != self._told_at_tokens:
            await final_model_saved(self.shell)
            if self.results:
                await self.results.wait(self._say, self.is_skipping)
                await self._take_own_general()
            await self._evaluator.save_choice()
            self._tell_result(tokens)
        self.concluded.set()
        await self.shell.changes.until(lambda: not self._is_evaluated)

    @property
    def _is_evaluated(self) -> bool:
        """Whether the held model needs no further evaluation."""
        return bool(self.why_not_evaluated) or self._evaluator.is_up_to_date

    def _tell_result(self, tokens: int) -> None:
        how = self.shell.node.read.progress().end_explanation
        width = shutil.get_terminal_size().columns
        results = self._peer.status.results()
        scores = self._evaluator.status()
        general = self._peer.status.general()
        self._say(farewell(self._peer.options, tokens, how, scores, width, results, general))
        self._told_at_tokens = tokens
        if self._absences:
            self._absences.warn_at_end()

    def _say(self, words: str) -> None:
        with suppress(OSError):  # The terminal is gone, but the page shows the result too.
            self._peer.options.say(words)


@asynccontextmanager
async def running_observer(peer: BootstrapPeer) -> AsyncIterator[Observer]:
    """Starts the observer and its background tasks. On exit it says goodbye and saves its state."""
    signed = peer.options.signed
    directory = peer.options.directory
    obstacle: str | None = "this peer was started with --no-evaluate"
    if not peer.options.flags.no_evaluate:
        obstacle = why_not_evaluated(signed.spec)
    no_room = None if obstacle else await why_no_room(signed.spec, directory, peer.options.device)
    cache = await asyncio.to_thread(write_cache_to_follow, signed.spec, not (obstacle or no_room))
    async with AsyncExitStack() as stack:
        curves = stack.enter_context(closing(CurveWriter(directory)))
        worker = stack.enter_context(ThreadPoolExecutor(1, "worker"))
        writes = _write_budget(peer)
        storage = stack.enter_context(open_storage(signed.spec, directory, worker, cache, writes))
        await storage.disk.run(_store_genesis, peer, storage)
        node = await stack.enter_async_context(open_node(peer, signed, storage))
        _limit_writes(peer, node)
        peer.limiter.on_change = partial(_limit_writes, peer, node)
        observer = await storage.disk.run(Observer, peer, node, curves, obstacle)
        observer.no_room = no_room
        node.reporter.owner_view = observer
        node.reporter.workload = observer.workload
        await observer.update_registry()  # Count the stored chains before a catch-up replaces them.
        last_members = await storage.disk.run(read_members, directory)
        if last_members:
            issued_while_down = peer.orders.orders[last_members.num_orders :]
            await observer.keep_state_before(issued_while_down)
        node.start()
        for name, work in observer.background_tasks().items():
            node.shell.start(work, name)
        try:
            yield observer
        finally:
            await node.shell.leave(GOODBYE_S)
            node.shell.save()


def _write_budget(peer: BootstrapPeer) -> int:
    is_shared = peer.limiter.is_shared and not peer.options.omits_node
    return own_budget(peer.limiter.limits.write_bytes_per_day, is_shared)


def _limit_writes(peer: BootstrapPeer, node: OpenNode) -> None:
    budget = _write_budget(peer)
    node.limit_writes(budget)
    if peer.options.starts_node:
        node.reporter.child_budget_bytes_per_day = budget


def _choose_workload(
    peer: BootstrapPeer,
    shell: NodeShell,
    curves: CurveWriter,
    evaluate: Callable[[Sequence[Vector]], Awaitable[object]],
) -> BootstrapWorkload:
    if peer.options.signed.spec.traits.rolls_out:
        return RlBootstrapWorkload(peer, shell, curves, evaluate)
    return BootstrapWorkload()


def _store_genesis(peer: BootstrapPeer, storage: NodeStorage) -> None:
    """Stores the initial weights as the snapshot of each fragment that has none. This blocks."""
    signed = peer.options.signed
    assert signed.spec.genesis
    for p, digest in zip(storage.replica.fragments, signed.spec.genesis.state_digests, strict=True):
        if storage.store.snapshots(p.index):
            continue
        path = genesis_path(peer.options.directory, p.index)
        try:
            state = unpack_state(path.read_bytes(), p.index, p.size, digest)
            storage.store.save_snapshot(state, None)
        except (OSError, PayloadError, StoreError) as error:
            logger.warning("cannot start from %s, so it is fetched from members: %s", path, error)
