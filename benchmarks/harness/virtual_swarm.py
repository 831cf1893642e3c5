"""Runs the nodes of a spec in one process, on a virtual clock.

Core, shell, handlers, storage, disk and signatures are the daemon's. Peers call each other without
HTTP, over the links of `virtual_links` with 20 ms of latency each way. Nothing runs in a thread, so
a seed gives one history.
"""

import asyncio
import hashlib
import math
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import ParamSpec, TypeVar, cast

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.harness.virtual_learner import Trainer, VirtualLearner
from benchmarks.harness.virtual_links import GOODPUT, Link, ShapedExchange
from p2pdiloco.bandwidth.capacity import CAPACITY_MAX
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.orders import OrderLog
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.membership.identity import Identity, peer_id_of, verify
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.shell.restore import restore_node
from p2pdiloco_daemon.shell.strategies.selection import handlers_of
from p2pdiloco_daemon.storage.content_source import NodeContent
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.replica import genesis, replica_of
from p2pdiloco_daemon.storage.store import Store
from tests.support.memory_network import MemoryNetwork
from tests.support.virtual_clock import run_virtual

P = ParamSpec("P")
T = TypeVar("T")

SAVE_PERIOD_S = 5.0
SETTLE_S = 8.0


@dataclass(frozen=True, slots=True)
class Member:
    """Without a `trainer` it follows the merges, as a first peer does. `step_s` is the time for the
    spec's batch. `tamper` is given the node's shell before it runs. The node knows its uplink as if
    it had measured it; one of 0 is unknown and unlimited."""

    name: str
    trainer: Trainer | None
    step_s: float = 1.0
    tamper: Callable[[NodeShell], None] = lambda shell: None
    uplink_mbit_s: float = 0.0


class VirtualSwarm:
    """Each member has a directory, which survives it. All begin with the `anchors` on disk."""

    def __init__(
        self, directory: Path, spec: RunSpec, anchors: Sequence[Vector], seed: int = 0
    ) -> None:
        assert spec.genesis
        self.directory, self._seed = directory, seed
        self._genesis = [genesis(p, a, spec.stores_momentum) for p, a in enumerate(anchors)]
        digests = tuple(state.digest for state in self._genesis)
        self.spec = spec.with_genesis(spec.genesis.model_copy(update={"state_digests": digests}))
        self.owner, packed = self.identity("owner"), canonical_bytes(self.spec)
        signature = self.owner.sign(bytes_to_sign(packed))
        self._signed = SignedSpec(packed, self.owner.public_key, signature)
        self.network = MemoryNetwork()
        self.shells: dict[str, NodeShell] = {}
        self.links: dict[str, Link] = {}
        """By peer id."""
        self._names: dict[str, str] = {}
        self._lives: dict[str, asyncio.Task[None]] = {}

    def play(self, scenario: Callable[[], Awaitable[T]]) -> T:
        async def main() -> T:
            asyncio.get_running_loop().set_default_executor(_AtOnce())
            try:
                return await scenario()
            finally:
                await self.kill(*self._lives)

        return run_virtual(main())

    def identity(self, name: str) -> Identity:
        secret = hashlib.sha256(f"{self._seed}/{name}".encode()).digest()
        key = Ed25519PrivateKey.from_private_bytes(secret)
        public = key.public_key().public_bytes_raw()
        return Identity(key, peer_id_of(public), public.hex())

    def order_log(self) -> OrderLog:
        return OrderLog(self._signed.run_id, PeerId(self.owner.peer_id), verify)

    def start(self, *members: Member) -> None:
        for member in members:
            self._lives[member.name] = asyncio.create_task(self._live(member), name=member.name)

    async def kill(self, *names: str) -> None:
        lives = [self._lives.pop(name) for name in names]
        for life in lives:
            life.cancel()
        if lives:
            await asyncio.wait(lives)

    async def train(self, seconds: float) -> None:
        """Raises what has ended a node meanwhile."""
        lives, first = self._lives.values(), asyncio.FIRST_COMPLETED
        done, _ = await asyncio.wait(lives, timeout=seconds, return_when=first)
        for life in done:
            life.result()

    async def settle(self) -> None:
        """Stops the learners, and lets all nodes reach the newest heads."""
        for shell in self.shells.values():
            assert shell.learner
            shell.learner.pause()
            shell.post(events.SettleAsked())
        await self.train(SETTLE_S)

    def named_by(self, name: str) -> dict[str, str]:
        """The members that this one takes to be faulty, with the reasons."""
        named = self.shells[name].node.state.named
        return {self._names[peer]: why.reason for peer, why in named.items()}

    def digests(self, name: str) -> tuple[str | None, ...]:
        states = map(self.shells[name].storage.replica.state, range(len(self._genesis)))
        return tuple(state.digest if state else None for state in states)

    def anchors(self, name: str) -> list[Vector]:
        states = map(self.shells[name].storage.replica.state, range(len(self._genesis)))
        return [state.anchor for state in states if state]

    async def _live(self, member: Member) -> None:
        fragments = fragments_of(self.spec)
        with Store(self.directory / member.name, len(fragments)) as store:
            for state in self._genesis:
                if not store.snapshots(state.fragment):
                    store.save_snapshot(state, None)
            storage = NodeStorage(replica_of(self.spec, fragments), store, _AtOnce(), _AtOnce())
            async with asyncio.TaskGroup() as tasks:
                shell = self.shells[member.name] = self._shell(member, storage, tasks)
                me, network = shell.node.state.me, self.network
                network.shelves[me] = NodeContent(b"", shell.node, storage)
                network.inboxes[me] = shell.take_message
                if shell.strategy.served:
                    network.gossip[me] = shell.strategy.served
                try:
                    await self._run(member, shell, tasks)
                finally:
                    del network.shelves[me], network.inboxes[me], self.shells[member.name]

    def _shell(self, member: Member, storage: NodeStorage, tasks: asyncio.TaskGroup) -> NodeShell:
        identity, now = self.identity(member.name), asyncio.get_running_loop().time()
        self._names[identity.peer_id] = member.name
        no_first_peer = cast(NodeDirectory, SimpleNamespace(bootstraps=()))
        orders, is_observer = self.order_log(), member.trainer is None
        node = restore_node(
            storage, self._signed, identity, no_first_peer, now, orders, is_observer
        )
        node.state.rng.seed(identity.peer_id)
        rate = member.uplink_mbit_s * 1e6 / 8
        node.state.uplink_mb_s = min(CAPACITY_MAX, GOODPUT * rate) / 1e6
        self.links[identity.peer_id] = Link(rate or math.inf)
        exchange = ShapedExchange(identity.peer_id, self.network, self.links)
        shell = NodeShell(node, storage, exchange, tasks, partial(handlers_of, self.spec))
        member.tamper(shell)
        return shell

    async def _run(self, member: Member, shell: NodeShell, tasks: asyncio.TaskGroup) -> None:
        tasks.create_task(shell.run(), name="owner of the core")
        if member.trainer:
            learner = VirtualLearner(
                member.trainer, member.step_s, shell.strategy.on_learner, self.spec.autoscales
            )
            shell.learner = learner
            tasks.create_task(learner.run(), name="learner")
        await asyncio.sleep(0)  # the others that start now are listed too
        shell.post(events.PeersFound(tuple(map(PeerId, self.network.shelves))))
        while True:
            await asyncio.sleep(SAVE_PERIOD_S)
            shell.save()


class _AtOnce(ThreadPoolExecutor):
    """Runs each call in the thread that submits it."""

    def submit(self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        answer: Future[T] = Future()
        try:
            answer.set_result(call(*args, **kwargs))
        except Exception as error:
            answer.set_exception(error)
        return answer
