"""Assembles the storage, the core and the shell. Members and the bootstrap peer both use this."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from aiohttp import web

from p2pdiloco.data.shard_sizes import own_data_size, processed_per_target
from p2pdiloco.optim.averaging import is_averaged
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.replica import replica_of
from p2pdiloco.protocol.events import DataCounted
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.http.peer_api import add_probe, exchange_application
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.addresses import relays_in
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.storage.exports import export_command, run_label
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY
from p2pdiloco_daemon.system.libraries import unmap_whole_vectors
from p2pdiloco_daemon.system.log import naming_members
from p2pdiloco_daemon.system.loop_lag import LagMonitor
from p2pdiloco_daemon.system.yielding_thread import YieldingThread
from p2pdiloco_daemon.training.memory.estimates import WriteCache, save_period_s
from p2pdiloco_daemon.training.reporting.reporter import Reporter
from p2pdiloco_daemon.training.reporting.status import StatusBuilder
from p2pdiloco_daemon.training.shell.interface import Shell
from p2pdiloco_daemon.training.shell.link_reports import report_round_trips
from p2pdiloco_daemon.training.shell.node_content import NodeContent, add_seal_route
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.training.shell.periodic import (
    discover,
    outlast_twins,
    save_periodically,
    tell_of_sleep,
)
from p2pdiloco_daemon.training.shell.restore import restore_node
from p2pdiloco_daemon.training.shell.running_average import RunningAverage
from p2pdiloco_daemon.training.shell.strategies.base import StrategyHandlers
from p2pdiloco_daemon.training.shell.strategies.gossip.handlers import GossipHandlers
from p2pdiloco_daemon.training.shell.strategies.gossip.vectors import MixSettings
from p2pdiloco_daemon.training.shell.strategies.hybrid import HybridHandlers
from p2pdiloco_daemon.training.shell.strategies.quorum.handlers import QuorumHandlers

GOODBYE_S = 2.0
"""How long a leaving node waits for its goodbye messages to be sent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerContext:
    """The parts that a member and the bootstrap peer both have before their core exists."""

    node_dir: NodeDirectory
    identity: Identity
    orders: OrderLog
    gate: Gate
    network: Network
    exchange: Exchange
    traffic: Traffic
    status: StatusBuilder


class OpenNode:
    """A restored core in its shell. The core handles no event until `running`."""

    def __init__(
        self, peer: PeerContext, spec: RunSpec, shell: NodeShell, tasks: asyncio.TaskGroup
    ) -> None:
        assert isinstance(shell.storage.worker, YieldingThread), "`open_storage` makes the storage"
        self.shell = shell
        self.worker = shell.storage.worker
        self.rediscover = asyncio.Event()
        """Set when members should be looked for at once."""
        self.average = RunningAverage(shell.node, shell.storage) if is_averaged(spec) else None
        lag = LagMonitor(self._after_sleep)
        config = shell.node.config
        command = export_command(peer.node_dir.directory, config.run_id, is_owner=config.is_owner)
        self.reporter = Reporter(spec, shell, lag, peer.status.now, command)
        self._peer = peer
        self._spec = spec
        self._tasks = tasks
        self.limit_writes(shell.storage.disk.write_limit)

    def _after_sleep(self, seconds: float) -> None:
        if self.reporter.learner:
            self.reporter.learner.note_sleep(self.reporter.now())
        tell_of_sleep(self.shell, self.rediscover, seconds)

    def limit_writes(self, bytes_per_day: int | None, num_shares: float = 1.0) -> None:
        """Sets the node's write budget, and shows what a crash can then lose.

        Each kind of file may take a fixed share of the disk's `write_limit`. `num_shares` is the
        sum of those shares on this node, by which the budget is divided so that it still holds.
        """
        disk = self.shell.storage.disk
        budget = bytes_per_day or BYTES_PER_DAY
        disk.write_limit = round(budget / num_shares)
        self.reporter.write_budget = budget
        if disk.keeps_budget:
            self.reporter.save_period_s = save_period_s(self._spec, disk.write_limit)

    def application(self, content: NodeContent) -> web.Application:
        """Returns the peer API that serves `content` and feeds the core."""
        shell = self.shell
        traffic = self._peer.traffic
        app = exchange_application(content, traffic, shell.take_message, shell.strategy.served)
        add_probe(app, self._may_probe, traffic)
        if shell.node.config.is_owner:
            add_seal_route(app, shell.node)
        return app

    def _may_probe(self, peer: str) -> bool:
        """Returns whether a peer may send uplink probes here, as members and our relays may.

        A dedicated relay sends no heartbeats, so it is recognized by this node's addresses.
        """
        is_member = self.shell.node.read.member(PeerId(peer)) is not None
        return is_member or peer in relays_in(self._peer.network.addresses())

    async def discover(self, host: Host) -> None:
        """Announces this node in the DHT and looks for members, until cancelled."""
        membership_id = self._peer.node_dir.membership_id
        await discover(host, membership_id, self.shell, self.rediscover)

    async def count_data(self, *, announces: bool) -> None:
        """Reads the sizes of the data on disk, and tells the others if it `announces` its own."""
        disk = self.shell.storage.disk
        files = RunFiles.in_directory(self._peer.node_dir.directory)
        factor = await disk.run(processed_per_target, self._spec, files)
        self.reporter.processed_per_target = factor
        self.shell.processed_per_target = factor
        if announces and self._spec.keeps_roster:
            size = await disk.run(own_data_size, self._spec, files)
            if size:
                self.shell.post(DataCounted(size))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs the core during the block. Afterwards the node says goodbye, and saves its state."""
        shell = self.shell
        self._peer.status.attach(self.reporter)
        self._tasks.create_task(shell.run(), name="owner of the core")
        for name, work in self._background_tasks().items():
            shell.start(work, name)
        try:
            yield
        finally:
            await shell.leave(GOODBYE_S)
            shell.save()

    def _background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        """Returns, by name, the work that every node does beside its core."""
        shell = self.shell
        background = {
            "lag monitor": self.reporter.lag.run(),
            "merge rate": self.reporter.keep_measuring(),
            "round trips": report_round_trips(shell, self._peer.traffic),
            "twins": outlast_twins(shell, self._peer.network.key_use, self.rediscover),
            "count of writes": self.reporter.writes.run(),
            "saving": save_periodically(shell),
        }
        if self.average:
            background["averaging"] = self.average.run()
        return background


@contextmanager
def open_storage(
    spec: RunSpec,
    directory: Path,
    cache: WriteCache,
    write_limit: int | None = None,
) -> Iterator[NodeStorage]:
    """Opens the store of a directory that the caller has locked, and flushes it at the end."""
    fragments = fragments_of(spec)
    is_short = not cache.holds_states
    unmap_whole_vectors()
    with (
        YieldingThread() as worker,
        ThreadPoolExecutor(1, "disk") as disk,
        Store(directory, len(fragments), is_locked=True, has_scratch_files=is_short) as store,
    ):
        replica = replica_of(spec, fragments)
        storage = NodeStorage(
            replica, store, worker, disk, keeps_budget=cache.keeps_budget, write_limit=write_limit
        )
        try:
            yield storage
        finally:
            storage.flush_at_exit()


@asynccontextmanager
async def open_node(
    peer: PeerContext, signed: SignedSpec, storage: NodeStorage, wants_credit: bool = False
) -> AsyncIterator[OpenNode]:
    """Restores the core from `storage`, and yields it in its shell.

    The owner's node begins without a learner, and so with no data to announce.
    """
    spec = signed.spec
    status = peer.status
    status.spec = spec
    status.sentence = "Reading what is on disk."
    restore = partial(
        restore_node,
        orders=peer.orders,
        is_owner=status.is_owner,
        has_learner=not status.is_owner,
        name=status.node_name,
        wants_credit=wants_credit,
        credential=peer.gate.certificate.credential,
    )
    await storage.disk.run(run_label, peer.node_dir.directory, signed.run_id)  # For later hints.
    now = asyncio.get_running_loop().time()
    core = await storage.disk.run(restore, storage, signed, peer.identity, peer.node_dir, now)
    async with asyncio.TaskGroup() as tasks:
        shell = NodeShell(core, storage, peer.exchange, tasks, partial(handlers_of, spec))
        peer.gate.on_orders = shell.take_orders
        shell.credential_of = peer.gate.credential_of
        node = OpenNode(peer, spec, shell, tasks)
        await node.count_data(announces=not status.is_owner)
        with naming_members(node.reporter.insert_names):
            yield node


def handlers_of(spec: RunSpec, shell: Shell) -> StrategyHandlers:
    """Returns the handlers that match the core's strategy."""
    shares_data = spec.directions_agree
    config = shell.node.config
    if config.gossip:
        return GossipHandlers(shell, MixSettings.of(spec, config.me))
    if config.mixes_below_quorum:
        return HybridHandlers(shell, MixSettings.of(spec, config.me), shares_data)
    return QuorumHandlers(shell, shares_data)
