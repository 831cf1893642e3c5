"""Simulates misbehaving nodes, and states what the swarm guarantees against each kind.

An `InvalidSender` violates the protocol with wrong bytes, forged signatures and impossible heads.
Other nodes refuse its messages and put it in cooldown.

An `InvalidRecordSender` puts valid signatures on three kinds of false merge record. In a robust run
each proves the sender faulty, since its contributors have not signed it. In other runs all nodes
follow an invented merge, because the sender serves the payload and a synchronizer is trusted with
its round. Of two records with one parent, the heavier wins. No node follows for long a record whose
payload does not produce its state. In each case replicas stay identical, ledgers match the records,
and merging continues afterwards.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import cycle

from p2pdiloco.protocol import wire
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Contributor, Record
from p2pdiloco.simulation.disk import State, digest
from p2pdiloco.simulation.faults import OneShot
from p2pdiloco.simulation.machine import KeyedSigner, Machine
from p2pdiloco.simulation.runtime import RUN_ID
from p2pdiloco.simulation.world import World
from p2pdiloco.strategies.quorum.election import term_of

TIMES = 4
"""The number of times that a node misbehaves while the fault lasts."""


@dataclass(frozen=True, slots=True)
class InvalidSender:
    """A node that serves wrong bytes, and sends messages that break the protocol."""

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
    """A node that signs records of merges that never took place."""

    name: PeerId
    duration_s: float

    def begin(self, world: World) -> None:
        world.machines[self.name].is_faulty = True
        _repeat(world, self.duration_s, lambda: _forge(world, world.machines[self.name]))


def _repeat(world: World, duration_s: float, callback: Callable[[], None]) -> None:
    for index in range(TIMES):
        world.at(world.now + index * duration_s / TIMES, callback)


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
