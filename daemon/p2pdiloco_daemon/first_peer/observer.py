"""Runs a node without a learner in the first peer, and the work that draws on its model."""

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from functools import partial

from aiohttp import web

from p2pdiloco.errors import PayloadError, StoreError
from p2pdiloco.node import Node
from p2pdiloco.optim.averaging import is_averaged
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco_bootstrap.http.app import BOOTSTRAP_ROLE, GenesisContent
from p2pdiloco_bootstrap.http.peer_api import exchange_application
from p2pdiloco_bootstrap.http.probe_route import add_probe
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_daemon.first_peer.content import ObserverContent
from p2pdiloco_daemon.first_peer.context import FirstPeer
from p2pdiloco_daemon.first_peer.curves import CurveWriter, scalars_of
from p2pdiloco_daemon.first_peer.evaluator import LOOK_S, Evaluator
from p2pdiloco_daemon.first_peer.messages import farewell
from p2pdiloco_daemon.first_peer.scoring import held_out_score, why_unscored
from p2pdiloco_daemon.first_peer.tally import Tally
from p2pdiloco_daemon.node.status import Reporter
from p2pdiloco_daemon.shell.finish import final_model_saved
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.shell.periodic import (
    OBSERVER_ROLE,
    discover,
    report_uplink_capacity,
    save_periodically,
    tell_of_sleep,
)
from p2pdiloco_daemon.shell.restore import restore_node
from p2pdiloco_daemon.shell.running_average import RunningAverage
from p2pdiloco_daemon.shell.strategies.selection import handlers_of
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.replica import replica_of, unpack_state
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.system.loop_lag import LagMonitor

GOODBYE_S = 2.0
CURVES_PERIOD_S = 10.0
"""The event files then grow by at most 2 MB a day."""

logger = logging.getLogger(__name__)


class Observer:
    """Made by `running_observer`. The constructor reads the directory, and blocks."""

    def __init__(self, peer: FirstPeer, shell: NodeShell, curves: CurveWriter) -> None:
        options = peer.options
        self.shell = shell
        self.why_unscored = why_unscored(options.signed.spec)
        if not options.evaluates:
            self.why_unscored = "this peer was started with --no-evaluate"
        self._peer, self._curves = peer, curves
        self._tally = Tally(options.directory)
        node, storage = shell.node, shell.storage
        self._average = RunningAverage(node, storage) if is_averaged(options.signed.spec) else None
        self._evaluator = Evaluator(options.directory, node, storage, curves, self._average)
        self._evaluator.problem = self.why_unscored
        self._look_again = asyncio.Event()

    def application(self, genesis: GenesisContent) -> web.Application:
        shell, signed, traffic = self.shell, self._peer.options.signed, self._peer.traffic
        content = ObserverContent(signed.pack(), shell.node, shell.storage, genesis)
        app = exchange_application(content, traffic, shell.take_message, shell.strategy.served)
        if signed.spec.sync.adaptive:
            add_probe(app, lambda peer: peer in shell.node.state.membership.members, traffic)
        return app

    async def discover(self, host: Host) -> None:
        run_id, roles = self._peer.node_dir.run_id, (BOOTSTRAP_ROLE, OBSERVER_ROLE)
        await discover(host, run_id, self.shell, self.shell.storage, self._look_again, roles)

    async def update_book(self) -> None:
        node, storage, book = self.shell.node, self.shell.storage, self._peer.book
        held = [register.chain for register in node.state.registers]
        chains = [chain and replace(chain, records=list(chain.records)) for chain in held]
        known = {*book.entries, *node.state.membership.members}
        await storage.disk.run(self._tally.update, chains, known)
        book.take_node(node, self._tally.tokens, self._tally.refusals)
        storage.disk.save("tally", self._tally.save)
        found = await storage.disk.run(storage.load_peers)
        book.take_addresses(found[peer] for peer in found if node.state.is_alive(peer))

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        shell, options = self.shell, self._peer.options
        lag = LagMonitor(partial(tell_of_sleep, shell, self._look_again))
        self._peer.provider.reporter = reporter = self._reporter(lag)
        background = {
            "lag monitor": lag.run(),
            "merge rate": reporter.keep_measuring(),
            "saving": save_periodically(shell.storage, shell, options.directory),
            "curves": self._write_curves(),
            "the end": self._tell_of_end(),
        }
        if shell.node.state.config.is_thrifty:
            peer = self._peer
            background["uplink"] = report_uplink_capacity(
                shell, peer.exchange, peer.traffic, peer.network
            )
        if self._average:
            background["averaging"] = self._average.run()
        if not self.why_unscored:
            score = partial(held_out_score, options.signed.spec, options.directory)
            background["evaluation"] = self._evaluator.run(score)
        return background

    def _reporter(self, lag: LagMonitor) -> Reporter:
        peer, shell = self._peer, self.shell
        assert shell.node.state.orders
        return Reporter(
            spec=peer.options.signed.spec,
            run_id=peer.node_dir.run_id,
            started=peer.provider.started,
            now=asyncio.get_running_loop().time,
            node=shell.node,
            shell=shell,
            storage=shell.storage,
            traffic=peer.traffic,
            lag=lag,
            learner=None,
            network=peer.network,
            page_url=peer.provider.page_url,
            invite_name_of=peer.book.invite_name_of,
            admission_refusals=peer.network.refusals,
            addresses=peer.network.addresses,
            export_command=peer.options.export_command,
            evaluation=self._evaluator.status,
            accounts=partial(peer.book.accounts, shell.node.state.orders),
        )

    async def _write_curves(self) -> None:
        node, disk = self.shell.node, self.shell.storage.disk
        written = node.strategy.tokens_merged
        while True:
            await asyncio.sleep(CURVES_PERIOD_S)
            if (tokens := node.strategy.tokens_merged) != written:
                disk.save("curves", self._curves.add, tokens, scalars_of(node.state))
                written = tokens

    async def _tell_of_end(self) -> None:
        """Speaks once the final model is scored, and again if an amendment has moved the end."""
        node, evaluator, options = self.shell.node, self._evaluator, self._peer.options
        told_at_tokens = scoring_at_tokens = None
        while True:
            await asyncio.sleep(LOOK_S)
            tokens, is_scored = node.strategy.tokens_merged, evaluator.is_up_to_date
            is_over = self.shell.finished.is_set() and (is_scored or self.why_unscored)
            if self.shell.finished.is_set() and not is_over and tokens != scoring_at_tokens:
                scoring_at_tokens = tokens
                with suppress(OSError):
                    options.say("the run has ended; scoring the final model ...")
            if is_over and tokens != told_at_tokens:
                await final_model_saved(self.shell)
                told_at_tokens = tokens = node.strategy.tokens_merged
                words = farewell(options, tokens, node.ending.explanation, evaluator.status())
                with suppress(OSError):  # the terminal is gone, but the page says it too
                    options.say(words)


@asynccontextmanager
async def running_observer(peer: FirstPeer) -> AsyncIterator[Observer]:
    spec, directory = peer.options.signed.spec, peer.options.directory
    fragments = fragments_of(spec)
    async with AsyncExitStack() as stack:
        curves = stack.enter_context(closing(CurveWriter(directory)))
        worker = stack.enter_context(ThreadPoolExecutor(1, "worker"))
        disk = stack.enter_context(ThreadPoolExecutor(1, "disk"))
        store = stack.enter_context(Store(directory, len(fragments), is_locked=True))
        storage = NodeStorage(replica_of(spec, fragments), store, worker, disk)
        peer.provider.sentence = "Reading what is on disk."
        node = await storage.disk.run(_restore, peer, storage, asyncio.get_running_loop().time())
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        shell = NodeShell(node, storage, peer.exchange, tasks, partial(handlers_of, spec))
        observer = await storage.disk.run(Observer, peer, shell, curves)
        await observer.update_book()  # before a catch-up replaces the chains
        tasks.create_task(shell.run(), name="owner of the core")
        for name, work in observer.background_tasks().items():
            shell.start(work, name)
        try:
            yield observer
        finally:
            await shell.leave(GOODBYE_S)
            shell.save()


def _restore(peer: FirstPeer, storage: NodeStorage, now: float) -> Node:
    """A fragment without a snapshot starts from its genesis file. This blocks."""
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
    return restore_node(
        storage, signed, peer.identity, peer.node_dir, now, orders=peer.orders, is_observer=True
    )
