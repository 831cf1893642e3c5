"""A tiny model for the tests of shell and storage: one node, or a swarm.

`open_node` puts a shell around any core. `play_swarm` runs the nodes of a spec on a `VirtualSwarm`.
"""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from protocol_builders import credential_of

from benchmarks.harness.drifting_trainer import DriftingTrainer
from benchmarks.harness.virtual_clock import VirtualExecutor
from benchmarks.harness.virtual_network import VirtualNetwork
from benchmarks.harness.virtual_swarm import (
    Member,
    VirtualNode,
    VirtualSwarm,
    virtual_node,
    virtual_storage,
)
from p2pdiloco.node import Node
from p2pdiloco.optim.fragment_state import FragmentState, genesis, pack_state
from p2pdiloco.optim.fragments import fragments_of, plan_fragments
from p2pdiloco.optim.mixing import part_of
from p2pdiloco.optim.replica import Replica
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.recipes import with_defaults
from p2pdiloco.simulation.machine import OWNER_KEY, KeyedSigner
from p2pdiloco.simulation.world import order_log
from p2pdiloco.spec import GenesisSpec, Manifest, ModelSpec, RunSpec, TensorLayout
from p2pdiloco_bootstrap.http.peer_api import Contribution, RecordsPage
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.shell.strategies.gossip.vectors import MixSettings
from p2pdiloco_daemon.training.shell.strategies.quorum.handlers import QuorumHandlers

A, B, C, BOOT = (PeerId(name) for name in ("anna", "bert", "cleo", "boot"))
RUN = "run"
SHAPES = {"embedding": (6, 4), "layers.0.mlp": (5, 4), "norm": (7,)}
FRAGMENTS = plan_fragments(SHAPES, 3, {"embedding"})
GENESIS = tuple(genesis(f.index, np.full(f.size, 1.0, np.float32)) for f in FRAGMENTS)
OUTER_TENSORS = ("embedding", "layers.0.mlp")
"""The tensors of a blocking mix; the norm is left as it is."""
TIMES = SyncTimes(inner_steps=6, num_fragments=3, overlap_steps=2, quorum=1, grace_factor=0.8)
TARGET = 3.0
PERIOD_S = 3.0
"""The time of a run's `inner_steps`."""
SPARSE_WIDTH = 64
"""A sparse run has so many times the values, so that a contribution carries several."""


class TinyTrainer(DriftingTrainer):
    """Without noise, a learner that has arrived would have nothing more to contribute."""

    target, pull, noise = TARGET, 0.05, 0.01


def rot(state: FragmentState | None) -> None:
    """Flips a bit of the anchor, which nobody may write to."""
    assert state
    state.anchor.setflags(write=True)
    state.anchor.view(np.uint32)[3] ^= 1 << 20
    state.anchor.setflags(write=False)


def new_replica() -> Replica:
    return Replica(
        FRAGMENTS, outer_learning_rate=0.7, outer_momentum=0.3, wire="float32", merge_rule="rda"
    )


# -------------------------------------------------------------------- one node


class GenesisContent:
    """The bootstrap peer: version 0 of everything."""

    async def records(self, fragment: int, since: int) -> RecordsPage:
        return RecordsPage((), ((0, GENESIS[fragment].digest),))

    async def state(self, fragment: int, version: int, digest: str) -> bytes:
        return pack_state(GENESIS[fragment])

    async def merge(self, fragment: int, version: int, digest: str) -> None:
        return None

    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None:
        return None


@asynccontextmanager
async def open_storage(directory: Path, is_robust: bool = True) -> AsyncIterator[NodeStorage]:
    replica = new_replica()
    replica.is_robust = is_robust
    with virtual_storage(directory, replica) as storage:
        yield storage


@contextmanager
def stalled_disk(storage: NodeStorage) -> Iterator[None]:
    disk = storage.disk._disk
    assert isinstance(disk, VirtualExecutor)
    disk.is_stalled = True
    yield
    disk.is_stalled = False


@asynccontextmanager
async def open_node(
    network: VirtualNetwork, directory: Path, me: PeerId = A, kind: type[Node] = Node
) -> AsyncIterator[VirtualNode]:
    """Runs a core of this `kind` from its directory, without a learner. `BOOT` serves version 0."""
    network.contents.setdefault(BOOT, GenesisContent())
    signer, digests = KeyedSigner(me), tuple(state.digest for state in GENESIS)
    async with open_storage(directory) as storage:
        now = asyncio.get_running_loop().time()
        config = NodeConfig(
            run_id=RUN,
            membership_id=RUN,
            me=me,
            name=me,
            incarnation=1 + int(now),
            genesis_digests=digests,
            genesis_donors=(BOOT,),
            times=TIMES,
            term_merges=2,
            owner=OWNER_KEY,
            credential=credential_of(me),
        )
        chains = storage.resume(RUN, digests, signer)
        core = kind(config, signer, random.Random(me), now, chains, orders=order_log())
        async with virtual_node(core, storage, network, QuorumHandlers) as node:
            yield node


def mix_settings(me: PeerId) -> MixSettings:
    return MixSettings(
        me=me,
        learning_rate=0.7,
        momentum=0.3,
        start_wire="int8",
        outer_wire="float32",
        merge_rule="mean",
        outer_parts=tuple(part_of(f, OUTER_TENSORS) for f in FRAGMENTS),
        partners_return=True,
    )


# -------------------------------------------------------------------- a swarm


def new_run(**tables: Any) -> RunSpec:
    """Returns the settings that a new run gets."""
    return with_defaults(RunSpec(name="tiny", model=ModelSpec(preset="tiny"), **tables))


def fixed_run(end_tokens: int | None = None, **sync: Any) -> RunSpec:
    """Returns the settings of dense, fixed rounds that overwrite the steps in flight."""
    sync = {"inner_steps": 6, "num_fragments": 3, "term_merges": 2, "wire": "float32", **sync}
    tables = {"sync": sync, "outer": {"learning_rate": 0.7}, "end": {"tokens": end_tokens}}
    return RunSpec(name="tiny", model=ModelSpec(preset="tiny"), **tables)


class Swarm(VirtualSwarm):
    """Its members are `TinyTrainer`s, which begin at 1."""

    def __init__(self, directory: Path, draft: RunSpec) -> None:
        width = SPARSE_WIDTH if draft.sync.wire == "sparse" else 1
        tensors = tuple(
            TensorLayout(name=name, shape=(width * rows, *rest), is_embedding=name == "embedding")
            for name, (rows, *rest) in SHAPES.items()
        )
        layout = GenesisSpec(
            num_parameters=sum(math.prod(tensor.shape) for tensor in tensors),
            tensors=tensors,
            state_digests=("0" * 64,) * draft.sync.num_fragments,
            manifest=Manifest(task="text"),
        )
        spec = draft.with_genesis(layout)
        self.fragments = fragments_of(spec)
        super().__init__(directory, spec, [np.ones(f.size, np.float32) for f in self.fragments])

    def start(self, *names: str, has_genesis: bool = True) -> None:
        step_s = PERIOD_S / self.spec.sync.inner_steps
        for name in names:
            trainer = TinyTrainer(self.fragments, name)
            super().start(Member(name, trainer, step_s, has_genesis=has_genesis))

    async def settle(self, seconds: float = 20.0) -> None:
        await super().settle(seconds)
        assert all(each.node.is_settled for each in self.nodes.values())

    def distance(self, name: str) -> float:
        """Returns the largest distance of an anchor's value from `TARGET`; 2 at the start."""
        return float(np.abs(np.concatenate(self.anchors(name)) - TARGET).max())


def play_swarm(
    directory: Path,
    scenario: Callable[[Swarm], Coroutine[None, None, None]],
    draft: RunSpec | None = None,
) -> None:
    """Plays `scenario`, by default with the settings of a new run."""
    swarm = Swarm(directory, draft or new_run())
    swarm.play(lambda: scenario(swarm))
