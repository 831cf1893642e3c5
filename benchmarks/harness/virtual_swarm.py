"""Runs the nodes of a spec in one process, on a virtual clock.

Core, shell, handlers, storage, disk and signatures are the daemon's. Peers call each other without
HTTP, over the links of `virtual_network`. Nothing runs in a thread, so a seed gives one history.
The tests of the shell run on it too.
"""

import asyncio
import hashlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.harness.virtual_clock import VirtualExecutor, run_virtual
from benchmarks.harness.virtual_learner import Trainer, VirtualLearner
from benchmarks.harness.virtual_network import GOODPUT, Link, VirtualExchange, VirtualNetwork
from benchmarks.harness.virtual_worker import VirtualWorker
from p2pdiloco.bandwidth.probe import CAPACITY_MAX
from p2pdiloco.node import Node
from p2pdiloco.optim.fragment_state import FragmentState, genesis
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.replica import Replica, replica_of
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.credentials import NEVER, Credential
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco.simulation.world import EPOCH_S
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco.strategies.quorum.strategy import QuorumStrategy
from p2pdiloco_bootstrap.membership.certificate import make_certificate, make_grant
from p2pdiloco_bootstrap.membership.identity import Identity, peer_id_of, verify
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.training.assembly import handlers_of
from p2pdiloco_daemon.training.shell.interface import Shell
from p2pdiloco_daemon.training.shell.node_content import NodeContent
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.training.shell.restore import restore_node
from p2pdiloco_daemon.training.shell.strategies.base import StrategyHandlers

SAVE_PERIOD_S = 5.0
SETTLE_S = 8.0


@dataclass(frozen=True, slots=True)
class Member:
    """The settings of one node of a `VirtualSwarm`."""

    name: str
    trainer: Trainer | None
    """Without one it is the owner's node, and only follows the merges."""
    step_s: float = 1.0
    """The time for the spec's batch."""
    tamper: Callable[[NodeShell], None] = lambda shell: None
    """Is given the node's shell before it runs."""
    uplink_mbit_s: float = 0.0
    """The node knows it as if it had measured it; 0 is unknown and unlimited."""
    has_genesis: bool = True
    """Whether version 0 is put on its disk. If not, it fetches what its directory lacks."""
    invite: str = ""
    """Members with the same label share an invite. Without one it has its own."""
    loading_s: float = 0.0
    """The time until its learner runs."""
    overhead_s: float = 0.0
    """The time that each update takes beyond that for its examples."""
    shares_cores: bool = False
    """Whether its learner reports that it has all cores. Its steps take no longer for that."""
    is_owner: bool = False
    """Whether it is the owner's node although it trains."""


@dataclass(frozen=True, repr=False)
class VirtualNode:
    """A running node. It has no repr, because a failed assertion would print all of it."""

    shell: NodeShell
    tasks: asyncio.TaskGroup

    def start_learner(self, learner: VirtualLearner, after_s: float = 0.0) -> None:
        async def run() -> None:
            if after_s:
                await asyncio.sleep(after_s)
            self.shell.learner = learner
            await learner.run()

        self.shell.learner = None if after_s else learner
        self.tasks.create_task(run(), name="learner")

    @property
    def node(self) -> Node:
        return self.shell.node

    @property
    def storage(self) -> NodeStorage:
        return self.shell.storage

    @property
    def learner(self) -> VirtualLearner:
        assert isinstance(self.shell.learner, VirtualLearner)
        return self.shell.learner

    @property
    def versions(self) -> list[int]:
        return [register.version for register in self.node.state.registers]

    @property
    def states(self) -> list[FragmentState | None]:
        replica = self.storage.replica
        return [replica.state(fragment.index) for fragment in replica.fragments]

    @property
    def digests(self) -> list[str | None]:
        return [state.digest if state else None for state in self.states]


@contextmanager
def virtual_storage(directory: Path, replica: Replica) -> Iterator[NodeStorage]:
    loop = asyncio.get_running_loop()
    with (
        Store(directory, len(replica.fragments)) as store,
        VirtualExecutor(loop) as worker,
        VirtualExecutor(loop) as disk,
    ):
        yield NodeStorage(replica, store, worker, disk, clock=loop.time)


@asynccontextmanager
async def virtual_node(
    node: Node,
    storage: NodeStorage,
    network: VirtualNetwork,
    handlers: Callable[[Shell], StrategyHandlers],
) -> AsyncIterator[VirtualNode]:
    """Runs a shell around `node`, and serves it on the network."""
    me = node.state.me
    async with asyncio.TaskGroup() as tasks:
        shell = NodeShell(node, storage, VirtualExchange(me, network), tasks, handlers)
        shell.wall_clock = lambda: EPOCH_S + asyncio.get_running_loop().time()
        network.contents[me] = NodeContent(b"", shell)
        network.inboxes[me] = shell.take_message
        if shell.strategy.served:
            network.gossip[me] = shell.strategy.served
        owner = tasks.create_task(shell.run(), name="owner of the core")
        try:
            yield VirtualNode(shell, tasks)
        finally:
            del network.contents[me], network.inboxes[me]
            owner.cancel()


class VirtualSwarm:
    """Starts and kills nodes by name. Each has a directory, which survives it."""

    def __init__(
        self, directory: Path, spec: RunSpec, anchors: Sequence[Vector], seed: int = 0
    ) -> None:
        assert spec.genesis
        self.directory, self._seed = directory, seed
        self._genesis = [genesis(p, a, spec.rounds.stores_momentum) for p, a in enumerate(anchors)]
        digests = tuple(state.digest for state in self._genesis)
        self.spec = spec.with_genesis(spec.genesis.model_copy(update={"state_digests": digests}))
        self.owner, packed = self.identity("owner"), canonical_bytes(self.spec)
        signature = self.owner.sign(bytes_to_sign(packed))
        self.signed = SignedSpec(packed, self.owner.public_key, signature)
        self.network, self.save_period_s = VirtualNetwork(), SAVE_PERIOD_S
        self.charges_merges = False
        """Whether the arithmetic of merges takes time; see `virtual_worker`. Gossip takes none."""
        self.nodes: dict[str, VirtualNode] = {}
        self.links = self.network.links
        self._names: dict[str, str] = {}
        self._credentials: dict[str, Credential] = {}
        self._lives: dict[str, asyncio.Task[None]] = {}

    def play[T](self, scenario: Callable[[], Awaitable[T]]) -> T:
        async def main() -> T:
            try:
                return await scenario()
            finally:
                await self.kill(*self._lives)

        return run_virtual(main())

    @property
    def shells(self) -> dict[str, NodeShell]:
        return {name: node.shell for name, node in self.nodes.items()}

    def peer(self, name: str) -> PeerId:
        return PeerId(self.identity(name).peer_id)

    def identity(self, name: str) -> Identity:
        secret = hashlib.sha256(f"{self._seed}/{name}".encode()).digest()
        key = Ed25519PrivateKey.from_private_bytes(secret)
        public = key.public_key().public_bytes_raw()
        return Identity(key, peer_id_of(public), public.hex())

    def order_log(self) -> OrderLog:
        return OrderLog(
            self.signed.membership_id, self.signed.run_id, PeerId(self.owner.peer_id), verify
        )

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

    async def settle(self, seconds: float = SETTLE_S) -> None:
        """Stops the learners, and lets all nodes reach the newest heads."""
        for node in self.nodes.values():
            node.learner.pause()
            node.shell.post(events.SettleAsked())
        await self.train(seconds)

    def flagged_by(self, name: str) -> dict[str, str]:
        """Returns the members that this one takes to be faulty, with the reasons."""
        flagged = self.nodes[name].node.state.faulty
        return {self._names[peer]: why.reason for peer, why in flagged.items()}

    def versions(self) -> list[int]:
        """Returns the newest version of each fragment."""
        return [max(each) for each in zip(*(n.versions for n in self.nodes.values()), strict=True)]

    def digests(self, name: str) -> tuple[str | None, ...]:
        return tuple(self.nodes[name].digests)

    def anchors(self, name: str) -> list[Vector]:
        return [state.anchor for state in self.nodes[name].states if state]

    async def _live(self, member: Member) -> None:
        """Runs a node until it is cancelled, which is its `kill -9`."""
        replica = replica_of(self.spec, fragments_of(self.spec))
        handlers = partial(handlers_of, self.spec)
        with virtual_storage(self.directory / member.name, replica) as storage:
            core = self._restore(member, storage)
            async with virtual_node(core, storage, self.network, handlers) as node:
                self.nodes[member.name] = node
                try:
                    await self._run(member, node)
                finally:
                    del self.nodes[member.name]

    def _restore(self, member: Member, storage: NodeStorage) -> Node:
        for state in self._genesis:
            if member.has_genesis and not storage.store.snapshots(state.fragment):
                storage.store.save_snapshot(state, None)
        identity, now = self.identity(member.name), asyncio.get_running_loop().time()
        self._names[identity.peer_id] = member.name
        no_bootstrap_peer = cast(NodeDirectory, SimpleNamespace(bootstraps=()))
        orders, is_owner = self.order_log(), member.is_owner or member.trainer is None
        invite = self.owner if is_owner else self.identity(f"{member.invite or member.name}'s")
        membership_id, peer = self.signed.membership_id, identity.peer_id
        grant = make_grant(
            self.owner, membership_id, invite.public_key, NEVER if is_owner else NEVER - 1
        )
        self._credentials[peer] = make_certificate(membership_id, grant, invite, peer).credential
        restore = partial(restore_node, credential=self._credentials[peer])
        restore = partial(restore, is_owner=is_owner, has_learner=member.trainer is not None)
        node = restore(storage, self.signed, identity, no_bootstrap_peer, now, orders)
        if self.network.payload_scale != 1 and node.state.config.adaptive:
            _weigh_payloads(node, self.network)
        if self.network.payload_scale != 1 and node.state.config.gossip:
            _weigh_mixes(node, self.network.payload_scale)
        node.state.rng.seed(identity.peer_id)
        rate = member.uplink_mbit_s * 1e6 / 8
        node.state.uplink_mb_s = min(CAPACITY_MAX, GOODPUT * rate) / 1e6
        self.links[identity.peer_id] = Link(rate or math.inf)
        return node

    async def _run(self, member: Member, node: VirtualNode) -> None:
        shell = node.shell
        shell.credential_of = self._credentials.get
        worker = None
        if self.charges_merges and not self.spec.sync.gossips:
            worker = VirtualWorker(shell, self.network.payload_scale, self.spec.sync.density)
        member.tamper(shell)
        if member.trainer:
            on_event, autoscales = shell.strategy.on_learner, self.spec.rounds.autoscales
            learner = VirtualLearner(member.trainer, member.step_s, on_event, autoscales)
            learner.overhead_s = member.overhead_s
            learner.shares_cores = member.shares_cores
            learner.worker = worker
            node.start_learner(learner, member.loading_s)
        await asyncio.sleep(0)  # the others that start now are listed too
        shell.post(events.PeersFound(tuple(map(PeerId, self.network.contents))))
        while True:
            await asyncio.sleep(self.save_period_s)
            shell.save()


def _weigh_mixes(node: Node, scale: float) -> None:
    gossip = node.state.config.gossip
    assert gossip and gossip.sizes
    weighed: dict[str, Any] = {
        name: size and round(scale * size)
        for name, size in asdict(gossip.sizes).items()
        if name.endswith(("_values", "_bytes"))
    }
    gossip = replace(gossip, sizes=replace(gossip.sizes, **weighed))
    node.state.config = replace(node.state.config, gossip=gossip)


def _weigh_payloads(node: Node, network: VirtualNetwork) -> None:
    """Lets the node plan its rounds, and pass its merges on, for the size that the links carry."""
    payloads, scale = node.state.config.adaptive, network.payload_scale
    assert payloads and isinstance(node.strategy, QuorumStrategy)
    weighed = replace(
        payloads,
        num_values=round(scale * payloads.num_values),
        num_embedding_values=round(scale * payloads.num_embedding_values),
    )
    node.state.config = replace(node.state.config, adaptive=weighed)
    announcer = node.strategy.synchronizer.announcer
    vars(announcer)["_bytes_of"] = lambda record: network.weight_of(range(record.payload_bytes))
