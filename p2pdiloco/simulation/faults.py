"""Faults that can be injected into a world.

Each fault is a small record that changes the world in `begin`, and most undo that in `end`.
`schedule.py` draws faults from a seed, and schedules both calls. A fault's `name` is that of the
machine which it strikes.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import cycle
from typing import Protocol

from p2pdiloco.protocol import wire
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Contributor, Record
from p2pdiloco.simulation.disk import Disk, State, digest
from p2pdiloco.simulation.machine import RUN_ID, KeyedSigner, Machine
from p2pdiloco.simulation.mixing import VectorLoss
from p2pdiloco.simulation.network import Quality
from p2pdiloco.simulation.runtime import GENESIS_DONOR
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.quorum.election import term_of

FALLING_ASLEEP_S = 0.001
"""The part of a sleep that every clock counts, so that rounding never sets a clock back."""

MISDEEDS = 4
"""The number of times that a node misbehaves while the fault lasts."""


class Fault(Protocol):
    """A fault that the simulator begins, and ends `duration_s` later."""

    @property
    def duration_s(self) -> float: ...
    def begin(self, world: World) -> None: ...
    def end(self, world: World) -> None: ...


class OneShot:
    """The base class of faults that have a beginning but no end."""

    def end(self, world: World) -> None:
        """There is nothing to undo: the nodes must recover by themselves."""


# -------------------------------------------------------------------- processes


@dataclass(frozen=True, slots=True)
class Crash:
    """The daemon is killed. It restarts from its disk, or with an empty disk if that is `wiped`."""

    name: PeerId
    duration_s: float
    wiped: bool = False

    def begin(self, world: World) -> None:
        machine = world.machines[self.name]
        world.crash(machine)
        if self.wiped and not machine.node:
            machine.disk = Disk.empty(world.swarm.num_fragments, machine.disk.incarnation)
            # Its ledger is gone, so the checkers must not compare it with the merge records.
            world.checkers.blind.add(self.name)

    def end(self, world: World) -> None:
        world.start(world.machines[self.name])


@dataclass(frozen=True, slots=True)
class Leave:
    """The member stops the daemon gracefully, and starts it again later."""

    name: PeerId
    duration_s: float

    def begin(self, world: World) -> None:
        world.leave(world.machines[self.name])

    def end(self, world: World) -> None:
        world.start(world.machines[self.name])


@dataclass(frozen=True, slots=True)
class LearnerDeath(OneShot):
    """The learner process is killed, and its daemon restarts it."""

    name: PeerId
    duration_s: float = 0.0

    def begin(self, world: World) -> None:
        world.kill_learner(world.machines[self.name])


@dataclass(frozen=True, slots=True)
class Pause:
    """The owner pauses: the node loses its learner and keeps running. A member would `Leave`."""

    duration_s: float

    def begin(self, world: World) -> None:
        world.set_paused(world.machines[GENESIS_DONOR], True)

    def end(self, world: World) -> None:
        world.set_paused(world.machines[GENESIS_DONOR], False)


@dataclass(slots=True)
class Stall:
    """The daemon, and optionally its learner, gets SIGSTOP and later SIGCONT."""

    name: PeerId
    duration_s: float
    with_learner: bool = False
    life: int = -1
    """The machine's `life` at the stall, so that `end` leaves a restarted daemon alone.

    No machine has the life -1, so `end` does nothing if the daemon was down at the beginning.
    """

    def begin(self, world: World) -> None:
        machine = world.machines[self.name]
        if machine.node:
            self.life = world.stall(machine, self.with_learner)

    def end(self, world: World) -> None:
        world.go_on(world.machines[self.name], self.with_learner, self.life)


@dataclass(frozen=True, slots=True)
class Sleep:
    """A suspend: nothing runs, and messages are lost. The monotonic clock may stop meanwhile."""

    name: PeerId
    duration_s: float
    stops_clock: bool = True

    def begin(self, world: World) -> None:
        machine = world.machines[self.name]
        if machine.node:
            machine.is_asleep = True
            world.stall(machine, with_learner=True)

    def end(self, world: World) -> None:
        machine = world.machines[self.name]
        if machine.is_asleep:
            uncounted_s = self.duration_s - FALLING_ASLEEP_S if self.stops_clock else 0.0
            world.wake(machine, uncounted_s)


@dataclass(frozen=True, slots=True)
class Hang:
    """The learner neither steps nor answers, until its watchdog restarts it."""

    name: PeerId
    duration_s: float

    def begin(self, world: World) -> None:
        learner = world.machines[self.name].learner
        if learner.alive and not learner.is_hung:
            learner.stalled += 1
            learner.is_hung = True

    def end(self, world: World) -> None:
        machine = world.machines[self.name]
        if machine.learner.is_hung:
            world.kill_learner(machine)


@dataclass(frozen=True, slots=True)
class SpeedChange:
    """The learner is `factor` times as fast, from its next update on."""

    name: PeerId
    duration_s: float
    factor: float

    def begin(self, world: World) -> None:
        world.machines[self.name].learner.step_s /= self.factor

    def end(self, world: World) -> None:
        world.machines[self.name].learner.step_s *= self.factor


@dataclass(frozen=True, slots=True)
class SlowMachine:
    """Other load slows the machine's computations by `factor`."""

    name: PeerId
    duration_s: float
    factor: float = 8.0

    def begin(self, world: World) -> None:
        machine = world.machines[self.name]
        machine.slowdown = machine.learner.slowdown = self.factor

    def end(self, world: World) -> None:
        machine = world.machines[self.name]
        machine.slowdown = machine.learner.slowdown = 1.0


# -------------------------------------------------------------------- clocks, disks, memory


@dataclass(frozen=True, slots=True)
class ClockJump(OneShot):
    """The machine's clock jumps forward, as after a suspend that the clock has counted."""

    name: PeerId
    seconds: float
    duration_s: float = 0.0

    def begin(self, world: World) -> None:
        world.jump(world.machines[self.name], self.seconds)


@dataclass(frozen=True, slots=True)
class ClockDrift:
    """The machine's clock runs at `rate` times the true speed."""

    name: PeerId
    rate: float
    duration_s: float

    def begin(self, world: World) -> None:
        world.drift(world.machines[self.name], self.rate)

    def end(self, world: World) -> None:
        world.drift(world.machines[self.name], 1.0)


@dataclass(frozen=True, slots=True)
class FullDisk:
    """Every write to the machine's disk fails."""

    name: PeerId
    duration_s: float

    def begin(self, world: World) -> None:
        world.machines[self.name].disk.full = True

    def end(self, world: World) -> None:
        world.machines[self.name].disk.full = False


@dataclass(frozen=True, slots=True)
class SlowDisk:
    """Every write to the machine's disk takes `write_s`."""

    name: PeerId
    write_s: float
    duration_s: float

    def begin(self, world: World) -> None:
        world.machines[self.name].disk.write_s = self.write_s

    def end(self, world: World) -> None:
        world.machines[self.name].disk.write_s = 0.0


@dataclass(frozen=True, slots=True)
class Rot(OneShot):
    """A bit of a fragment's anchor flips in memory."""

    name: PeerId
    fragment: int
    duration_s: float = 0.0

    def begin(self, world: World) -> None:
        machine = world.machines[self.name]
        if machine.node and machine.replica[self.fragment]:
            machine.rotten.add(self.fragment)


# -------------------------------------------------------------------- the network


@dataclass(frozen=True, slots=True)
class Partition:
    """The machines in `side` and all the others cannot reach each other."""

    side: tuple[PeerId, ...]
    duration_s: float

    def begin(self, world: World) -> None:
        rest = [name for name in world.machines if name not in self.side]
        world.network.split([rest, self.side])

    def end(self, world: World) -> None:
        world.network.heal()


@dataclass(frozen=True, slots=True)
class SlowDownlink:
    """The machine downloads so slowly that a replay takes as long as that of a large model."""

    name: PeerId
    duration_s: float
    mbit_s: float

    def begin(self, world: World) -> None:
        world.network.downlink_caps[self.name] = self.mbit_s

    def end(self, world: World) -> None:
        world.network.downlink_caps.pop(self.name, None)


@dataclass(frozen=True, slots=True)
class OneWay:
    """Drops traffic from `senders` to `receivers`. The reverse direction still works."""

    senders: tuple[PeerId, ...]
    receivers: tuple[PeerId, ...]
    duration_s: float

    def begin(self, world: World) -> None:
        for sender, receiver in self._directions():
            world.network.block(sender, receiver)

    def end(self, world: World) -> None:
        for sender, receiver in self._directions():
            world.network.unblock(sender, receiver)

    def _directions(self) -> Iterator[tuple[PeerId, PeerId]]:
        return ((s, r) for s in self.senders for r in self.receivers if s != r)


def cut_link(one: PeerId, other: PeerId, duration_s: float) -> tuple[OneWay, OneWay]:
    """Returns faults that disconnect two machines from each other, but not from the rest."""
    return OneWay((one,), (other,), duration_s), OneWay((other,), (one,), duration_s)


@dataclass(frozen=True, slots=True)
class LostVectors:
    """Gossip's vectors are lost in transit, while messages still arrive."""

    loss: VectorLoss
    duration_s: float

    def begin(self, world: World) -> None:
        world.mixings.losses.append(self.loss)

    def end(self, world: World) -> None:
        world.mixings.losses.remove(self.loss)


@dataclass(frozen=True, slots=True)
class RelayDeath:
    """The relay fails, so machines behind home routers no longer reach each other."""

    duration_s: float

    def begin(self, world: World) -> None:
        world.network.relay_is_up = False

    def end(self, world: World) -> None:
        world.network.relay_is_up = True


@dataclass(frozen=True, slots=True)
class BadNetwork:
    """A burst of lost, duplicated and delayed messages. The delays reorder them."""

    quality: Quality
    duration_s: float

    def begin(self, world: World) -> None:
        world.network.quality = self.quality

    def end(self, world: World) -> None:
        world.network.quality = world.network.usual


# -------------------------------------------------------------------- misbehaving nodes


@dataclass(frozen=True, slots=True)
class InvalidSender:
    """A node that serves wrong bytes, and sends forged signatures and impossible heads.

    Other nodes refuse its messages and put it in cooldown.
    """

    name: PeerId
    duration_s: float

    def begin(self, world: World) -> None:
        machine = world.machines[self.name]
        machine.lying += 1
        machine.is_faulty = True
        _repeat(world, self.duration_s, lambda: _send_invalid(world, machine))

    def end(self, world: World) -> None:
        world.machines[self.name].lying -= 1


@dataclass(frozen=True, slots=True)
class InvalidRecordSender(OneShot):
    """A node that signs records of merges that never took place.

    It puts valid signatures on three kinds of false merge record. In a robust run each proves the
    sender faulty, since its contributors have not signed it. In other runs all nodes follow an
    invented merge, because the sender serves the payload and a synchronizer is trusted with its
    round. Of two records with one parent, the heavier wins. No node follows for long a record whose
    payload does not produce its state. In each case replicas stay identical, ledgers match the
    records, and merging continues afterwards.
    """

    name: PeerId
    duration_s: float

    def begin(self, world: World) -> None:
        world.machines[self.name].is_faulty = True
        _repeat(world, self.duration_s, lambda: _forge(world, world.machines[self.name]))


def _repeat(world: World, duration_s: float, callback: Callable[[], None]) -> None:
    for index in range(MISDEEDS):
        world.at(world.now + index * duration_s / MISDEEDS, callback)


def _forge(world: World, machine: Machine) -> None:
    """Sends one of the three kinds of false merge record to all other machines."""
    node = machine.node
    rng = world.rng
    if not node:
        return
    fragment = rng.randrange(world.swarm.num_fragments)
    chain = node.state.registers[fragment].chain
    state = machine.replica[fragment]
    if chain is None or state is None or state.version != chain.version:
        return
    others = [peer for peer in world.machines if peer != machine.name]
    records = [_forged(world, machine, state, fragment)]
    match rng.choice(("garbage", "garbage", "two", "no such state")):
        case "two":
            records.append(_forged(world, machine, state, fragment))
        case "no such state":
            wrong = replace(records[0], state_digest=digest("state", rng.random()))
            records = [_signed(world, machine, wrong)]
    for peer, record in zip(others, cycle(records)):
        world.send(machine, peer, wire.Committed(record))


def _forged(world: World, machine: Machine, state: State, fragment: int) -> Record:
    """Invents a self-consistent record that extends this machine's head."""
    assert machine.node
    rng = world.rng
    register = machine.node.state.registers[fragment]
    assert register.chain
    payload = digest("garbage", rng.random())
    version = state.version + 1
    names = rng.sample(sorted(world.machines), rng.randint(1, len(world.machines)))
    parts = tuple(Contributor(name, rng.randint(1, 20_000), 10) for name in sorted(names))
    record = Record(
        run_id=RUN_ID,
        fragment=fragment,
        version=version,
        parent=register.chain.digest,
        payload_digest=payload,
        payload_bytes=world.swarm.payload_bytes,
        state_digest=state.apply(payload).digest,
        contributors=parts,
        refused=(),
        term=term_of(version, world.swarm.term_merges),
        attempt=register.fence[1],
        tokens_total=register.chain.tokens_total + sum(part.tokens for part in parts),
        reason="a merge that never took place",
        synchronizer=machine.name,
    )
    return _signed(world, machine, record)


def _signed(world: World, machine: Machine, record: Record) -> Record:
    record = record.signed(KeyedSigner(machine.name))
    world.records[record.digest] = record
    machine.forged.add(record.payload_digest)
    return record


def _send_invalid(world: World, machine: Machine) -> None:
    if not machine.node:
        return
    for peer in world.machines:
        if peer != machine.name:
            world.send(machine, peer, _invalid_message(world, machine))


def _invalid_message(world: World, machine: Machine) -> wire.Message:
    """Returns a message that passes the decoder but is wrong in every other way."""
    assert machine.node
    rng = world.rng
    num = world.swarm.num_fragments
    fragment = rng.randrange(2 * num)
    register = machine.node.state.registers[fragment % num]
    version = register.version + rng.choice((1, 2, 50))
    round_id = RoundId(fragment, max(1, version), rng.randrange(2), rng.randrange(5))
    record = Record(
        run_id=rng.choice(("simulation", "another")),
        fragment=fragment,
        version=max(1, version),
        parent=register.chain.digest if register.chain else digest("?"),
        payload_digest=digest("payload", rng.random()),
        payload_bytes=1000,
        state_digest=digest("state", rng.random()),
        contributors=(Contributor(machine.name, 2**49, 10),),
        refused=(),
        term=round_id.term,
        attempt=round_id.attempt,
        tokens_total=2**50,
        reason="a lie",
        synchronizer=rng.choice(sorted(world.machines)),
        signature=b"forged",
    )
    heartbeat = wire.Heartbeat(
        run_id=f"another {rng.random()}",
        protocol_version=wire.PROTOCOL_VERSION,
        incarnation=10**6,
        sequence=1,
        name=machine.name,
        ready=True,
        uplink_mb_s=1e6,
        step_s=0.0,
        tokens_per_s=1e9,
        local_steps=(10**6,) * num,
        heads=(wire.Head(10**6, digest("head"), 2**60),) * num,
        sightings=(),
    )
    report = wire.ContributionReady(round_id, 0, 10**6, 2**49, 1, 0.0)
    short = replace(heartbeat, run_id="simulation", heads=())
    return rng.choice(
        (
            wire.Committed(record),
            heartbeat,
            short,
            report,
            wire.RoundOpened(round_id, record.parent),
        )
    )
