"""The simulator's bottom layer: a virtual-time event queue and machines.

`Swarm` describes what is simulated, and derives a run spec from that. `Runtime` runs callbacks in
the order of their virtual times, and models the delays of computations, downloads and disk writes.
`world.py` adds the nodes.

The owner's node is named `GENESIS_DONOR`, because it serves version 0 of the model. It may be a
machine that trains, or one without a learner, which is called an *observer*. Otherwise it is no
machine at all, and does nothing but serve version 0.
"""

import heapq
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from p2pdiloco import recipes
from p2pdiloco.node import Node
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning.adaptive import Payloads
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.protocol import events
from p2pdiloco.protocol.blocks import SHARD_BLOCKS
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.mixing_plan import GossipPlan
from p2pdiloco.protocol.signed.lineage import CONTRIBUTORS_MAX, Contributor, Record
from p2pdiloco.simulation.disk import WRITES_MAX, Disk, genesis_digest
from p2pdiloco.simulation.machine import (
    BLOCK_TOKENS,
    OWNER_KEY,
    Clock,
    LearnerModel,
    Machine,
    invite_key,
)
from p2pdiloco.simulation.network import HALL_LINKS, HOME, LinkKind, Network, Quality
from p2pdiloco.spec import Manifest, RunSpec
from p2pdiloco.spec.genesis import GenesisSpec, Predecessor, TensorLayout
from p2pdiloco.spec.rl import RlSpec
from p2pdiloco.strategies.settings import sync_times_of

Trace = Callable[[float, str, str], None]
"""Receives every note, fault and commit as (virtual time, source, text)."""
GENESIS_DONOR = PeerId("genesis-donor")
"""The owner's node. It is one of the machines only if the swarm `has_owner`."""
STEP_TOKENS = 512
TOKENS_PER_STEP = (STEP_TOKENS // 4, STEP_TOKENS // 2, STEP_TOKENS)
STALL_S = 1.0
"""Timeout of a request to a peer that does not answer."""
DRIFT = 0.03
"""Maximum relative clock drift: 1,000 times that of quartz, but real on an overcommitted VM."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Swarm:
    """The settings of a simulation: its machines, their network, and the run spec."""

    num_machines: int
    num_fragments: int = 3
    inner_steps: int = 8
    overlap_steps: int = 2
    quorum: int = 1
    grace_factor: float = 0.8
    term_merges: int = 4
    step_s: float = 0.6
    step_spread: float = 0.3
    """Step times are drawn from `step_s * (1 +- step_spread)`; each step varies by a tenth."""
    network: Quality = HOME
    links: LinkKind = HALL_LINKS
    payload_bytes: int = 100_000
    """Size of one fragment's outer gradient or merge."""
    state_bytes: int = 1_000_000
    """Size of one fragment's full state."""
    quiet_steps: int = 1
    """The number of steps that are simulated as one event while no request is pending. The counters
    lag by that many steps."""
    persist_s: float = 2.0
    """Interval between saves of the ledger."""
    discovery_s: float = 15.0
    """Interval between peer discoveries."""
    gossip: GossipPlan | None = None
    """If set, the swarm gossips and has no synchronizer."""
    blocks: bool = False
    """Whether the run is synchronous DiLoCo, in which learners block during a merge."""
    mixes_below_quorum: bool = False
    adaptive: Payloads | None = None
    """If set, rounds adapt, nodes know their uplinks, and sparse payloads vary in size."""
    keep_in_flight: float = 0.0
    contributors_max: int = CONTRIBUTORS_MAX
    rolls_out: bool = False
    """Whether learners wait for the merge after H steps, as in an RL run."""
    is_robust: bool = True
    """The value of `security.robust`, unless the swarm gossips; see `has_robust_merges`."""
    initial_tokens: int = 0
    """The progress of an earlier run, from whose model this one goes on."""
    end_tokens: int | None = None
    autoscales: bool = False
    """With `adaptive`: whether the run scales its settings, and its rates decay."""
    wait_for: int = 0
    """The number of machines that must be ready before any takes a step."""
    invites: tuple[str, ...] = ()
    """The invite labels of the first members. Equal labels share an invite, and every machine
    without a label has its own invite."""
    has_observer: bool = False
    """Whether the owner's node runs without a learner, beside `num_machines`."""
    owner_trains: bool = False
    """Whether the first of `num_machines` is the owner's node. This excludes `has_observer`."""
    shares_data: bool = True
    """Whether all members learn from one set of data, and not each from its own."""
    slack_steps: int = 0
    """If this is set, each learner delays rounds by a random number of steps, up to this many."""

    def __post_init__(self) -> None:
        assert not (self.has_observer and self.owner_trains), "the owner has one node"

    @property
    def has_owner(self) -> bool:
        return self.has_observer or self.owner_trains

    def with_defaults(self, num_parameters: int) -> Swarm:
        """Returns the same machines with the settings that a new run gets."""
        spec = _new_run()
        sync = spec.sync
        sizes = Payloads(num_values=num_parameters, density=sync.density)
        return replace(
            self,
            num_fragments=sync.num_fragments,
            inner_steps=sync.inner_steps,
            overlap_steps=sync.overlap_steps,
            quorum=sync.quorum,
            adaptive=replace(sizes, largest_share=1 / sync.num_fragments),
            keep_in_flight=sync.keep_in_flight,
            autoscales=spec.rounds.autoscales,
        )

    def bytes_at(self, density: float | None) -> int:
        """Returns the size of one fragment's payload."""
        if self.adaptive and density == DENSE:
            # A dense payload has one byte for each value.
            return self.adaptive.num_values // self.num_fragments
        if self.adaptive:
            density = density or self.adaptive.density
            if density:
                return int(self.adaptive.num_bytes(density) / self.num_fragments)
        return self.payload_bytes

    @property
    def has_robust_merges(self) -> bool:
        """Whether the run is robust, which needs a synchronizer."""
        return self.is_robust and not self.gossip

    @property
    def times(self) -> SyncTimes:
        return sync_times_of(self.spec)

    @property
    def spec(self) -> RunSpec:
        """A new run's spec with these settings. It is not validated, so any numbers will do."""
        periods = ("inner_steps", "num_fragments", "overlap_steps", "slack_steps", "term_merges")
        others = ("quorum", "grace_factor", "keep_in_flight", "wait_for")
        sync = {key: getattr(self, key) for key in periods + others} | {
            "strategy": "diloco" if self.blocks else "quorum",
            "adaptive": bool(self.adaptive or self.autoscales),
            "pacing": "random" if self.slack_steps else "fixed",
            "gossip_below_quorum": self.mixes_below_quorum,
        }
        schedule = "linear" if self.autoscales else "constant"
        tables: dict[str, dict[str, Any]] = {
            "sync": sync,
            "inner": {"autoscale": self.autoscales, "schedule": schedule},
            "security": {"robust": self.has_robust_merges},
            "end": {"tokens": self.end_tokens},
            "limits": {"max_contributors": self.contributors_max, "max_step_tokens": STEP_TOKENS},
        }
        new = _new_run()
        keys = {name: getattr(new, name).model_copy(update=tables[name]) for name in tables}
        fragments = range(self.num_fragments)
        has_epochs = self.shares_data and not self.rolls_out
        earlier = Predecessor(
            tokens=self.initial_tokens, num_merges=0, epoch=0, blocks_read=(), base_digests=()
        )
        keys["genesis"] = GenesisSpec(
            continues=earlier if self.initial_tokens else None,
            num_parameters=self.num_fragments,
            tensors=tuple(TensorLayout(name=str(p), shape=()) for p in fragments),
            state_digests=tuple(map(genesis_digest, fragments)),
            epoch_tokens=BLOCK_TOKENS * SHARD_BLOCKS if has_epochs else None,
            manifest=Manifest(task="text"),
        )
        return new.model_copy(update=keys | {"rl": RlSpec() if self.rolls_out else None})


def _new_run() -> RunSpec:
    return recipes.with_defaults(RunSpec(name="simulation"))


class Runtime(ABC):
    """Owns the virtual time, the event queue, the network and the machines."""

    def __init__(self, seed: int, swarm: Swarm, trace: Trace | None = None):
        self.seed = seed
        self.swarm = swarm
        self.rng = random.Random(seed)
        self.now = 0.0
        self.trace = trace
        self.network = Network(self.rng, swarm.network)
        names = [PeerId(f"machine-{index:03d}") for index in range(swarm.num_machines)]
        if swarm.owner_trains:
            names[0] = GENESIS_DONOR
        elif swarm.has_observer:
            names.append(GENESIS_DONOR)
        self.machines = {name: self._new_machine(name) for name in names}
        invited = (machine for machine in self.machines.values() if not machine.is_owner)
        for machine, label in zip(invited, swarm.invites, strict=False):
            machine.invite = invite_key(label)
        self.records: dict[str, Record] = {}
        """The merge records of all machines and all forks, by digest."""
        self.num_events = 0
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._serial = 0

    @abstractmethod
    def handle(self, machine: Machine, event: events.Event) -> None:
        """Passes an event to the machine's node."""

    @abstractmethod
    def check_merge(
        self, machine: Machine, round_id: RoundId, parts: Sequence[Contributor]
    ) -> None:
        """Raises if the pulled outer gradients must not be merged into the machine's replica."""

    @abstractmethod
    def resume_learner(self, machine: Machine) -> None:
        """Lets a blocked learner continue if it has all its fragments again."""

    def _new_machine(self, name: PeerId) -> Machine:
        rng = self.rng
        swarm = self.swarm
        num = self.swarm.num_fragments
        steps_max = swarm.inner_steps if swarm.rolls_out else None
        self.network.attach(name, swarm.links.draw(rng))
        step_s = swarm.step_s * (1 + swarm.step_spread * rng.uniform(-1, 1))
        learner = LearnerModel(num, step_s, rng.choice(TOKENS_PER_STEP), steps_max=steps_max)
        learner.counts_all = swarm.autoscales
        return Machine(
            name=name,
            disk=Disk.empty(num),
            learner=learner,
            clock=Clock(rate=1 + rng.uniform(-DRIFT, DRIFT), offset=rng.uniform(0, 1e4)),
            replica=[None] * num,
            newest=[None] * num,
            is_owner=name == GENESIS_DONOR,
            is_observer=name == GENESIS_DONOR and swarm.has_observer,
            invite=OWNER_KEY if name == GENESIS_DONOR else invite_key(name),
        )

    def at(self, when: float, happen: Callable[[], None]) -> None:
        """Schedules a callback. Callbacks due at the same time run in scheduling order."""
        self._serial += 1
        heapq.heappush(self._heap, (max(when, self.now), self._serial, happen))

    def run(self, until: float) -> None:
        """Lets virtual time pass. Raises PromiseBroken, which names the seed."""
        while self._heap and self._heap[0][0] <= until:
            self.now, _, happen = heapq.heappop(self._heap)
            happen()
        self.now = until

    def soon(self, machine: Machine, delay_s: float, happen: Callable[[], None]) -> None:
        """Schedules work of the daemon. A crash cancels it and a stall defers it."""
        life = machine.life

        def fire() -> None:
            if machine.life != life:
                return
            if machine.stalled:
                machine.backlog.append(happen)
            else:
                happen()

        self.at(self.now + delay_s, fire)

    def compute(self, machine: Machine, duration_s: float, done: Callable[[], None]) -> None:
        """Calls `done` after a computation, which takes longer on a machine that is slowed down."""
        self.soon(machine, duration_s * machine.slowdown, done)

    def tell(self, who: str, text: str) -> None:
        """Writes a line to the trace, if there is one."""
        if self.trace:
            self.trace(self.now, who, text)

    @property
    def up(self) -> list[Machine]:
        """The machines whose node is running."""
        return [m for m in self.machines.values() if m.node]

    @property
    def learners(self) -> list[Machine]:
        """The machines that are up, except for the owner's while it has no learner."""
        return [m for m in self.up if not m.is_observer]

    def node(self, name: PeerId) -> Node:
        node = self.machines[name].node
        assert node, f"{name} is down"
        return node

    def reaches(self, machine: Machine, peer: PeerId) -> Machine | None:
        """Returns the peer's machine if it would answer a request from `machine`."""
        other = self.machines.get(peer)
        if not (other and other.answers and self.network.connected(machine.name, peer)):
            return None
        return other if machine.admits(other) and other.admits(machine) else None

    def download(
        self, machine: Machine, peer: PeerId, done: Callable[[], None], num_bytes: int = 0
    ) -> None:
        """Calls `done` when one payload has arrived from the peer, or the request has timed out."""
        delay_s = STALL_S
        num_bytes = num_bytes or self.swarm.payload_bytes
        if self.reaches(machine, peer):
            delay_s = self.network.carry(peer, machine.name, num_bytes, self.now) - self.now
        self.soon(machine, delay_s, done)

    def save(self, machine: Machine) -> None:
        """Persists what the node needs after a restart."""
        assert machine.node
        self.write(machine, partial(setattr, machine.disk, "saved", machine.node.save()))

    def write(self, machine: Machine, write: Callable[[], None]) -> bool:
        """Queues a disk write, in order. Returns False if the disk or its queue is full."""
        disk = machine.disk
        if disk.full or disk.waiting >= WRITES_MAX:
            return False
        if disk.write_s == 0 and disk.free_at <= self.now:
            write()
            return True
        disk.free_at = max(disk.free_at, self.now) + disk.write_s
        disk.waiting += 1
        self.at(disk.free_at, partial(self._written, machine, machine.life, write))
        return True

    @staticmethod
    def _written(machine: Machine, life: int, write: Callable[[], None]) -> None:
        """Completes a queued write, unless the daemon has stopped since it was queued."""
        if machine.life == life:
            machine.disk.waiting -= 1
            write()
