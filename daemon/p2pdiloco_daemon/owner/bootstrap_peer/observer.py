"""Runs the core of the owner's node, with the duties that only the owner has.

The node holds the newest model as any member does. Besides, it serves the initial weights, counts
each member's tokens, keeps states for a rollback, and writes the curves.
`evaluation/run_evaluation.py` evaluates and concludes the run, and `model_work.py` trains in it.

It is called the observer because it follows the merges even if it does not train.
Start at `running_observer`, which builds the `Observer` and starts its background tasks.
`OwnerContent` is what this node serves to peers.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace

from aiohttp import web

from p2pdiloco.errors import PayloadError, StoreError
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.protocol.deadline import is_move
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Order
from p2pdiloco_bootstrap.http.peer_api import GenesisContent, RecordsPage
from p2pdiloco_bootstrap.libp2p.transport.serving import Body
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.obstacles import Obstacles
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_evaluation import (
    RunEvaluation,
    find_obstacles,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import CurveWriter, scalars_of
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import read_deadline_file
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.members.tally import Tally
from p2pdiloco_daemon.owner.bootstrap_peer.model_work import ModelWork
from p2pdiloco_daemon.owner.bootstrap_peer.retention import AbsenceWatcher, CheckpointRetention
from p2pdiloco_daemon.status.progress_line import log_problems, show_progress
from p2pdiloco_daemon.status.view import CurvePoint
from p2pdiloco_daemon.status.whole_run import Account, Evaluation, SavedModel
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.write_budget import CHECKPOINT_SHARE
from p2pdiloco_daemon.system.waiting import all_in_background, in_background
from p2pdiloco_daemon.training.assembly import OpenNode, open_node, open_storage
from p2pdiloco_daemon.training.memory.resources import write_cache_to_follow
from p2pdiloco_daemon.training.shell.link_reports import report_uplink_capacity
from p2pdiloco_daemon.training.shell.node_content import NodeContent
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

CURVES_PERIOD_S = 10.0
"""The time between two points of the curves. The event files then grow by at most 2 MB a day."""

logger = logging.getLogger(__name__)


class Observer:
    """The core of the owner's node, with its evaluation and its bookkeeping.

    The constructor reads the directory, and blocks.
    """

    def __init__(
        self,
        peer: BootstrapPeer,
        node: OpenNode,
        curves: CurveWriter,
        obstacles: Obstacles,
    ) -> None:
        options = peer.options
        shell = node.shell
        self.shell = shell
        self.node = node
        self._peer = peer
        self._curves = curves
        self._tally = Tally(options.directory)
        self._retention = None
        # States are kept only in a robust run, since no other can be rolled back.
        if shell.node.config.is_robust:
            self._retention = CheckpointRetention(options.owner_files, shell.node, shell.storage)
        self._absences = None
        if self._retention and options.signed.spec.keeps_roster:
            self._absences = AbsenceWatcher(shell.node, self._retention, options.export_command)
        self.evaluating = RunEvaluation(peer, node, curves, self._retention, obstacles)
        self.conclusion = self.evaluating.conclusion
        self.workload = self.evaluating.workload
        self.model_work = ModelWork(peer, node, self.evaluating)
        if self._absences:
            self.conclusion.after_result = self._absences.warn_at_end

    def application(self, genesis: GenesisContent) -> web.Application:
        """Returns the peer API that this node serves."""
        shell = self.shell
        packed = self._peer.options.signed.pack()
        app = self.node.application(OwnerContent(packed, shell, genesis))
        self.evaluating.publisher.add_routes(app)
        if self._peer.learning:
            self._peer.learning.workload.add_routes(app)
        return app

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
        if self._peer.learning:
            registry.take_self(node)
            self._peer.stages.take(node.config.me, self.model_work.stage())
        is_concluding = self.conclusion.remaining() is not None
        registry.update_run(is_ending=node.read.progress().is_ending or is_concluding)
        for line in registry.news(node):
            self.shell.tell(line, logger)
        storage.disk.save("tally", self._tally.save)
        addresses = await storage.disk.run(storage.load_peers)
        registry.take_addresses(addresses[peer] for peer in addresses if node.read.is_alive(peer))

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        """Returns the work that runs beside the core, by task name."""
        peer = self._peer
        background = {
            "uplink": report_uplink_capacity(
                self.shell, peer.exchange, peer.traffic, peer.network, peer.learning is not None
            ),
            "write budget": self._follow_write_limit(),
            "curves": self._write_curves(),
            "missing members": self._tell_of_missing_members(),
        }
        is_supervised = peer.options.flags.supervisor_fd is not None
        if not is_supervised:
            background["progress"] = show_progress(peer.status.build)
        elif peer.learning:
            background["problems"] = log_problems(peer.status.build)
        if self._retention:
            background["kept states"] = self._retention.run()
        if self._absences:
            background["absences"] = self._absences.run()
            background["waits"] = self._absences.tell_of_waits()
        return background | self.evaluating.background_tasks()

    # The status page reads the following six methods, as its `owner_view`.

    def invite_name_of(self, peer: PeerId) -> str | None:
        return self._peer.registry.invite_name_of(peer)

    def evaluation(self) -> Evaluation:
        return self.evaluating.status()

    def saved_model(self) -> SavedModel | None:
        return self.conclusion.saved_model

    def training_curve(self) -> Sequence[CurvePoint]:
        return self.model_work.losses.points()

    def accounts(self) -> Sequence[Account]:
        return self._peer.registry.accounts(self._peer.orders)

    def refused_newcomers(self) -> Sequence[str]:
        return self._peer.registry.run.refused_newcomers

    async def _follow_write_limit(self) -> None:
        """Applies the owner's limit on disk writes now, and again whenever the limits change."""
        control = self._peer.control
        # An owner who trains spends `CHECKPOINT_SHARE` twice: on the learner's checkpoint, and on
        # the best model and the kept states.
        num_shares = 1 + CHECKPOINT_SHARE if self._peer.learning else 1
        limits = None

        def have_changed() -> bool:
            return control.limits != limits

        while True:
            limits = control.limits
            self.node.limit_writes(limits.write_bytes_per_day, num_shares)
            await control.until(have_changed)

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
                losses = self.training_curve()
                if losses and node.read.training().has_learner:
                    scalars["loss/training"] = losses[-1][1]
                disk.save("curves", self._curves.add, tokens, scalars)
                written = tokens

    async def _tell_of_missing_members(self) -> None:
        """Logs which missing members the end of the run is waiting for.

        We log it here, because the bootstrap peer does not log the core's notes, and the progress
        line truncates long messages.
        """
        read = self.shell.node.read
        told = ""

        def has_news() -> bool:
            progress = read.progress()
            return progress.awaits_partners and progress.end_explanation != told

        while True:
            await self.shell.changes.until(has_news)
            told = read.progress().end_explanation
            logger.warning("%s", told)


@asynccontextmanager
async def running_observer(peer: BootstrapPeer) -> AsyncIterator[Observer]:
    """Runs the core, the owner's duties and any learner. On exit the node says goodbye."""
    signed = peer.options.signed
    directory = peer.options.directory
    learning = peer.learning
    obstacles = await find_obstacles(peer.options)
    if learning:
        cache = await learning.write_cache()
    else:
        evaluates = not any(obstacles)
        cache = await asyncio.to_thread(write_cache_to_follow, signed.spec, evaluates)
    async with AsyncExitStack() as stack:
        curves = stack.enter_context(closing(CurveWriter(directory)))
        writes = peer.control.limits.write_bytes_per_day
        storage = stack.enter_context(open_storage(signed.spec, directory, cache, writes))
        await storage.disk.run(_store_genesis, peer, storage)
        node = await stack.enter_async_context(open_node(peer, signed, storage))
        if learning:
            await stack.enter_async_context(learning.opened(node))
        observer = await storage.disk.run(Observer, peer, node, curves, obstacles)
        node.reporter.owner_view = observer
        await observer.update_registry()  # Count the stored chains before a catch-up replaces them.
        last_members = await storage.disk.run(read_members, directory)
        if last_members:
            issued_while_down = peer.orders.orders[last_members.num_orders :]
            await observer.keep_state_before(issued_while_down)
        await stack.enter_async_context(node.running())
        await stack.enter_async_context(all_in_background(observer.background_tasks()))
        await stack.enter_async_context(in_background(observer.model_work.run(), "model work"))
        yield observer


class OwnerContent(NodeContent):
    """Serves what any node serves, plus the initial weights and the target of a rollback.

    Both come from files of their own, since the node's store keeps only recent versions.
    """

    def __init__(self, signed_spec: bytes, shell: NodeShell, genesis: GenesisContent) -> None:
        super().__init__(signed_spec, shell)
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
