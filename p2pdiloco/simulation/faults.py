"""Faults that can be injected into a world. Misbehaving nodes are in `byzantine.py`.

Each fault is a small record that changes the world in `begin`, and most undo that in `end`.
`schedule.py` draws faults from a seed, and schedules both calls. A fault's `name` is that of the
machine which it strikes.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.simulation.disk import Disk
from p2pdiloco.simulation.mixing import VectorLoss
from p2pdiloco.simulation.network import Quality
from p2pdiloco.simulation.runtime import GENESIS_DONOR
from p2pdiloco.simulation.world import World

FALLING_ASLEEP_S = 0.001
"""The part of a sleep that every clock counts, so that rounding never sets a clock back."""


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
            # The second argument is the time that the clock has missed, which is 0 if it ran on.
            world.wake(machine, self.stops_clock * (self.duration_s - FALLING_ASLEEP_S))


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
