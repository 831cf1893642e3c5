"""Runs the bootstrap peer's node without a learner, and its evaluation and retention."""

import asyncio
import logging
import shutil
from collections.abc import AsyncIterator, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace

from aiohttp import web

from p2pdiloco.errors import PayloadError, StoreError
from p2pdiloco.node import Node
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.orders import Finish, Order, targets_of
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.http.app import BOOTSTRAP_ROLE, GenesisContent
from p2pdiloco_bootstrap.http.peer_api import RecordsPage
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.serving import Body
from p2pdiloco_daemon.first_peer.best_model import Scale
from p2pdiloco_daemon.first_peer.context import FirstPeer
from p2pdiloco_daemon.first_peer.curves import CurveWriter, scalars_of
from p2pdiloco_daemon.first_peer.evaluation_loop import POLL_S, EvaluationLoop
from p2pdiloco_daemon.first_peer.evaluator import Evaluator
from p2pdiloco_daemon.first_peer.farewell import farewell
from p2pdiloco_daemon.first_peer.members_file import read_members
from p2pdiloco_daemon.first_peer.own_learner import OwnLearner
from p2pdiloco_daemon.first_peer.retention import CheckpointRetention
from p2pdiloco_daemon.first_peer.scoring import why_no_room, why_unscored
from p2pdiloco_daemon.first_peer.tally import Tally
from p2pdiloco_daemon.learner.messages import Measured
from p2pdiloco_daemon.limits.resources import write_cache_to_follow
from p2pdiloco_daemon.limits.sensors import usable_cores
from p2pdiloco_daemon.node.assembly import GOODBYE_S, OpenNode, open_node, open_storage
from p2pdiloco_daemon.rl.bootstrap import RlBootstrapWorkload
from p2pdiloco_daemon.shell.finish import final_model_saved
from p2pdiloco_daemon.shell.link_reports import report_uplink_capacity
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.shell.periodic import OBSERVER_ROLE, discover
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.own_training import OwnTraining
from p2pdiloco_daemon.status.progress_line import show_progress
from p2pdiloco_daemon.status.whole_run import Account, Evaluation
from p2pdiloco_daemon.storage.content_source import NodeContent
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.workload.bootstrap import BootstrapWorkload

CURVES_PERIOD_S = 10.0
"""The time between two points. The event files then grow by at most 2 MB a day."""
RESULT_POLL_S = 0.1
"""The time between two looks for the result of a finished run, for which the owner is waiting."""

logger = logging.getLogger(__name__)


class ObserverContent(NodeContent):
    """Serves a node's content, and also version 0 and a rollback's target from their own files."""

    def __init__(
        self, signed_spec: bytes, node: Node, storage: NodeStorage, genesis: GenesisContent
    ) -> None:
        super().__init__(signed_spec, node, storage)
        self._genesis = genesis

    async def records(self, fragment: int, since: int) -> RecordsPage | None:
        chain = self._node.state.registers[fragment].chain if self._knows(fragment) else None
        if chain is None:
            return await self._genesis.records(fragment, since)
        head = chain.head
        if head is None or head.epoch == self._node.state.epoch:
            return await super().records(fragment, since)
        page = await super().records(fragment, min(since, head.version - 1))
        if page and await self._kept_part(fragment, head.state_digest):
            return replace(page, snapshots=((head.version, head.state_digest),))
        return page

    async def state(self, fragment: int, version: int, digest: str) -> Body | None:
        body = await super().state(fragment, version, digest)
        body = body or await self._genesis.state(fragment, version, digest)
        return body or await self._kept_part(fragment, digest)

    async def _kept_part(self, fragment: int, digest: str) -> Body | None:
        kept = self._storage.kept if self._knows(fragment) and self._node.state.rollback else None
        return await self._storage.disk.run(kept.state_part, fragment, digest) if kept else None


class Observer:
    """A node that follows the merges. The constructor reads the directory, and blocks."""

    def __init__(
        self, peer: FirstPeer, node: OpenNode, curves: CurveWriter, why_unscored: str | None
    ) -> None:
        options = peer.options
        self.shell = shell = node.shell
        self.why_unscored = why_unscored
        self.no_room: str | None = None
        """Why it could not have evaluated by itself at its start."""
        self.concluded = asyncio.Event()
        """Set once the owner has been told the result, and while the run stays finished."""
        self.own = OwnTraining()
        self._peer, self._node, self._curves = peer, node, curves
        self._tally = Tally(options.directory)
        self._retention = None
        if shell.node.state.config.by_invite:
            self._retention = CheckpointRetention(
                options.owner_files, shell.node.state, shell.storage
            )
        self._evaluator = Evaluator(
            options.directory,
            shell.node,
            shell.storage,
            curves,
            Scale.of_run(options.signed.spec),
            node.average,
            self._retention,
        )
        self._evaluator.problem = self.why_unscored
        threads = usable_cores() if options.supervisor_fd is None else 1  # a demo's nodes need them
        spec = options.signed.spec
        self.workload = _choose_workload(peer, shell, curves)
        lender = options.node_directory if self.workload.evaluates_loss else None
        self._learner = OwnLearner(spec, options.directory, lender, threads, options.device)
        self._evaluations = EvaluationLoop(shell.node, self._evaluator, self._learner)
        shell.held_out_loss = self._held_out_loss
        shell.check_interval_s = self._learner.check_interval_s

    async def _held_out_loss(self, anchors: Sequence[Vector]) -> Measured | None:
        if self.why_unscored or not self.workload.evaluates_loss:
            return None
        return await self._evaluations.check(anchors)

    def application(self, genesis: GenesisContent) -> web.Application:
        shell, packed = self.shell, self._peer.options.signed.pack()
        return self._node.application(ObserverContent(packed, shell.node, shell.storage, genesis))

    async def discover(self, host: Host) -> None:
        run_id, roles = self._peer.node_dir.run_id, (BOOTSTRAP_ROLE, OBSERVER_ROLE)
        await discover(host, run_id, self.shell, self.shell.storage, self._node.look_again, roles)

    async def keep_state_before(self, orders: Sequence[Order]) -> None:
        if self._retention:
            await self._retention.keep_before(orders)

    async def update_registry(self) -> None:
        node, storage, registry = self.shell.node, self.shell.storage, self._peer.registry
        held = [register.chain for register in node.state.registers]
        chains = [chain and replace(chain, records=list(chain.records)) for chain in held]
        known = {*registry.entries, *node.state.membership.members}
        await storage.disk.run(self._tally.update, chains, known, targets_of(node.state.rollback))
        registry.take_node(node, self._tally.tokens, self._tally.refusals)
        for line in registry.news(node.state):
            self.shell.tell(line, logger)
        storage.disk.save("tally", self._tally.save)
        found = await storage.disk.run(storage.load_peers)
        registry.take_addresses(found[peer] for peer in found if node.state.is_alive(peer))

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        shell = self.shell
        background = self._node.background_tasks() | {
            "curves": self._write_curves(),
            "the end": self._tell_of_end(),
            "missing members": self._tell_of_wait(),
        }
        if self._peer.options.supervisor_fd is None:
            background["progress"] = show_progress(
                self._peer.status.build, lambda: self.own.news.words
            )
        if shell.node.state.config.features.saves_bandwidth:
            peer = self._peer
            background["uplink"] = report_uplink_capacity(
                shell, peer.exchange, peer.traffic, peer.network
            )
        if self._retention:
            background["kept states"] = self._retention.run()
        background |= self.workload.background_tasks()
        learner = self._learner
        if self.workload.evaluates_loss and not self.why_unscored:
            background["own learner"] = learner.watch(self.concluded, self._peer.options.exports)
        if not self.why_unscored:
            background["evaluation"] = self._evaluations.run()
            if patience := self._peer.options.patience:
                background["early stopping"] = self._stop_early(patience)
        return background

    def invite_name_of(self, peer: PeerId) -> str | None:
        return self._peer.registry.invite_name_of(peer)

    def evaluation(self) -> Evaluation:
        scorer = None if self.concluded.is_set() else self._learner.presence.value
        schedule = None if self.concluded.is_set() else self._evaluations.reason
        return replace(self._evaluator.status(), scorer=scorer, schedule=schedule)

    def accounts(self) -> Sequence[Account]:
        assert self.shell.node.state.orders
        return self._peer.registry.accounts(self.shell.node.state.orders)

    async def _write_curves(self) -> None:
        node, disk = self.shell.node, self.shell.storage.disk
        written = node.strategy.tokens_merged
        while True:
            await asyncio.sleep(CURVES_PERIOD_S)
            if (tokens := node.strategy.tokens_merged) != written:
                scalars = scalars_of(node.state)
                if self.own.news.is_training and self.own.loss is not None:
                    scalars["loss/training"] = self.own.loss
                disk.save("curves", self._curves.add, tokens, scalars)
                written = tokens

    async def _stop_early(self, patience: int) -> None:
        """Orders the end once. It waits for a new result, so that an extended run gets a try."""
        options, seen = self._peer.options, self._evaluator.num_scores_since_best
        while True:
            await asyncio.sleep(POLL_S)
            before, seen = seen, self._evaluator.num_scores_since_best
            if seen > before and seen >= patience and not self.shell.node.state.is_ending:
                with logging_store_errors():
                    await asyncio.to_thread(options.issue, Finish())
                    logger.warning("stopping early: no new best in %s", plural(seen, "evaluation"))
                    await asyncio.Event().wait()

    async def _tell_of_wait(self) -> None:
        """Says for whom the end waits. The bootstrap peer logs no notes, and a live line is cut."""
        ending, told = self.shell.node.ending, ""
        while True:
            await asyncio.sleep(POLL_S)
            if ending.awaited and ending.explanation != told:
                logger.warning("%s", told := ending.explanation)

    async def _tell_of_end(self) -> None:
        """Prints the result once the final model is evaluated, and again if the end has moved."""
        node, evaluator, options = self.shell.node, self._evaluator, self._peer.options
        told_at_tokens = scoring_at_tokens = None
        while True:
            if self.concluded.is_set():
                await asyncio.sleep(POLL_S)
            else:
                await self.shell.finished.wait()
                await asyncio.sleep(RESULT_POLL_S)
            tokens, is_scored = node.strategy.tokens_merged, evaluator.is_up_to_date
            is_over = self.shell.finished.is_set() and (is_scored or self.why_unscored)
            if self.shell.finished.is_set() and not is_over and tokens != scoring_at_tokens:
                scoring_at_tokens = tokens
                self._evaluations.wake_up()
                with suppress(OSError):
                    options.say("the run has ended; evaluating the final model ...")
            if is_over and tokens != told_at_tokens:
                await final_model_saved(self.shell)
                await evaluator.save_choice()
                told_at_tokens = tokens = node.strategy.tokens_merged
                how, width = node.ending.explanation, shutil.get_terminal_size().columns
                words = farewell(options, tokens, how, evaluator.status(), width)
                with suppress(OSError):  # the terminal is gone, but the page says it too
                    options.say(words)
            if is_over:
                self.concluded.set()
            else:
                self.concluded.clear()


@asynccontextmanager
async def running_observer(peer: FirstPeer) -> AsyncIterator[Observer]:
    signed, directory = peer.options.signed, peer.options.directory
    unscored: str | None = "this peer was started with --no-evaluate"
    if peer.options.evaluates:
        unscored = why_unscored(signed.spec)
    no_room = None if unscored else await why_no_room(signed.spec, directory, peer.options.device)
    cache = await asyncio.to_thread(write_cache_to_follow, signed.spec, not (unscored or no_room))
    async with AsyncExitStack() as stack:
        curves = stack.enter_context(closing(CurveWriter(directory)))
        worker = stack.enter_context(ThreadPoolExecutor(1, "worker"))
        storage = stack.enter_context(open_storage(signed.spec, directory, worker, cache))
        await storage.disk.run(_store_genesis, peer, storage)
        node = await stack.enter_async_context(open_node(peer, signed, storage))
        observer = await storage.disk.run(Observer, peer, node, curves, unscored)
        observer.no_room = no_room
        node.reporter.owner_view = observer
        node.reporter.workload = observer.workload
        await observer.update_registry()  # before a catch-up replaces the chains
        if peer.orders and (last := await storage.disk.run(read_members, directory)):
            await observer.keep_state_before(peer.orders.orders[last.num_orders :])  # while down
        node.start()
        for name, work in observer.background_tasks().items():
            node.shell.start(work, name)
        try:
            yield observer
        finally:
            await node.shell.leave(GOODBYE_S)
            node.shell.save()


def _choose_workload(peer: FirstPeer, shell: NodeShell, curves: CurveWriter) -> BootstrapWorkload:
    if peer.options.signed.spec.traits.rolls_out:
        files = RunFiles.in_directory(peer.options.directory)
        return RlBootstrapWorkload(shell, peer.exchange, curves, files)
    return BootstrapWorkload()


def _store_genesis(peer: FirstPeer, storage: NodeStorage) -> None:
    """Saves the genesis file as the snapshot of each fragment that has none. This blocks."""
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
