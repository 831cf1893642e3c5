"""Simulates the actions that move data: pulls, merges and catch-ups.

In a round, a member keeps its contribution ready, and the synchronizer pulls it, merges it with the
others, and commits the result. Every other node then catches up: it downloads that merge, or a
snapshot and several merges, from *donors*, which are the peers that have them. A merge may also be
*streamed* from the node's *parent* in the tree by which merges spread.

No tensors exist here. States and payloads are digests, and only their sizes and delays are
modelled. The handlers let virtual time pass, and answer a node with the events that the daemon
would send.
"""

from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from math import inf, sqrt

from p2pdiloco.planning.broadcast import HOP_S
from p2pdiloco.protocol import actions, events, rollback
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Record, period_of
from p2pdiloco.protocol.signed.orders import targets_of
from p2pdiloco.protocol.state_fetcher import returns_to_fallback
from p2pdiloco.simulation.defences import Audits, ModelChecks, keep_input, merged_digest
from p2pdiloco.simulation.disk import FragmentLog, State, digest, genesis_digest
from p2pdiloco.simulation.machine import Contribution, Machine
from p2pdiloco.simulation.mixing import Mixings
from p2pdiloco.simulation.network import RELAY_LINK
from p2pdiloco.simulation.runtime import GENESIS_DONOR, STALL_S, Runtime, Swarm, Trace

MERGE_S = 0.05
APPLY_S = 0.02
CHUNK_BYTES = 1 << 20
CHUNKS_MAX = 10
"""Chunks per body, each from any donor. Larger bodies get larger chunks, to bound the events."""
DONORS_AT_ONCE = 4
"""Donors that share the chunks of one body. Faster ones serve more of them."""


@dataclass(slots=True)
class Transfer:
    """A CatchUp in progress. It fetches one item at a time: any snapshot, and then the merges.

    `donors` have not yet failed on the current item, and `liars` have sent invalid chunks of it.
    """

    catch_up: actions.CatchUp
    item: int = -1
    """The index of the current item, or -1 before the first call of `next_item`."""
    chunk: int = 0
    donors: list[PeerId] = field(default_factory=list)
    liars: set[PeerId] = field(default_factory=set)

    def next_item(self) -> bool:
        """Advances to the next item and returns whether there is one."""
        self.item += 1
        self.donors = list(self.catch_up.donors)
        return self.item < self.num_items

    @property
    def num_items(self) -> int:
        num_snapshots = 0 if self.catch_up.snapshot is None else 1
        return num_snapshots + len(self.catch_up.records)

    def record(self) -> Record | None:
        """Returns the record of the current item, or None if it is the snapshot."""
        index = self.item if self.catch_up.snapshot is None else self.item - 1
        return self.catch_up.records[index] if index >= 0 else None


def num_chunks(num_bytes: int) -> int:
    # The double negation rounds the quotient up.
    return min(-(-num_bytes // CHUNK_BYTES), CHUNKS_MAX)


class ActionHandlers:
    """Executes the pulls, merges, commits and catch-ups of a world's nodes."""

    def __init__(self, world: Runtime):
        self.world = world
        self.refused_bytes: Counter[str] = Counter()
        """For each peer, how often it has served invalid data."""
        self.copies: dict[str, float] = {}
        """For each payload digest, the number of copies that its synchronizer has served."""

    # ---------------------------------------------------------------- rounds

    def shelve(
        self, machine: Machine, round_id: RoundId, base: str, steps: int, tokens: int
    ) -> None:
        """Makes an encoded outer gradient available for the synchronizer to pull."""
        if self._detect_corruption(machine, round_id.fragment):
            failed = events.ContributionFailed(round_id, "the anchor is damaged")
            self.world.handle(machine, failed)
            return
        num_bytes = self.world.swarm.bytes_at(machine.learner.density)
        steps = steps * machine.conduct.steps_factor
        tokens = tokens * machine.conduct.tokens_factor
        made = Contribution(round_id, machine.name, base, steps, tokens, num_bytes)
        machine.shelf[round_id.fragment] = made
        answer = events.ContributionPrepared(round_id, steps, tokens, num_bytes, made.digest)
        self._keep(machine, made)
        self.world.handle(machine, answer)

    def _keep(self, machine: Machine, contribution: Contribution) -> None:
        """Keeps a contribution for auditors, in a run that has audits."""
        if self.world.swarm.has_robust_merges:
            keep_input(machine, contribution)

    def pull(self, machine: Machine, round_id: RoundId, peer: PeerId) -> None:
        """Downloads a peer's contribution to a round."""
        machine.pulled.setdefault(round_id, {})
        other = self.world.reaches(machine, peer)
        found, _ = _on_offer(other, round_id, machine.name) if other else (None, None)
        ends = partial(self._pull_ends, machine, round_id, peer)
        self.world.download(machine, peer, ends, found.num_bytes if found else 0)

    def _pull_ends(self, machine: Machine, round_id: RoundId, peer: PeerId) -> None:
        other = self.world.reaches(machine, peer)
        found, receiver = _on_offer(other, round_id, machine.name) if other else (None, None)
        answer: events.Event
        if not other or not found or found.round != round_id:
            reason = "no such contribution" if other else "unreachable"
            answer = events.PullFailed(round_id, peer, reason)
        elif other is not machine and receiver != machine.name:
            answer = events.PullFailed(round_id, peer, "it is not for this synchronizer")
        elif other.lying and other is not machine:
            self.refused_bytes[peer] += 1
            answer = events.PullFailed(round_id, peer, "values that are not finite", hostile=True)
        else:
            if round_id in machine.pulled:
                machine.pulled[round_id][peer] = found
            self._keep(machine, found)
            answer = events.ContributionPulled(
                round_id, peer, found.steps, found.tokens, found.digest, found.num_bytes
            )
        self.world.handle(machine, answer)

    def merge(self, machine: Machine, action: actions.MergeRound) -> None:
        self.world.compute(machine, MERGE_S, partial(self._merged, machine, action))

    def merge_group(self, machine: Machine, action: actions.MergeGroup) -> None:
        """Merges a group's contributions into one, for the upstream synchronizer to pull."""
        world = self.world
        round_id = action.round
        parts = action.parts
        pulled = machine.pulled[round_id]
        num_bytes = world.swarm.bytes_at(action.density)
        world.check_merge(machine, round_id, parts)
        counters = sum(part.steps for part in parts), sum(part.tokens for part in parts)
        base = pulled[parts[0].peer].base
        made = Contribution(round_id, machine.name, base, *counters, num_bytes)

        def merged() -> None:
            # The round may have been dropped or opened anew during the computation.
            if machine.pulled.get(round_id) is pulled:
                machine.aggregated[round_id] = made
                self._keep(machine, made)
                world.handle(machine, events.GroupMerged(round_id, num_bytes, made.digest))

        world.compute(machine, MERGE_S, merged)

    def _merged(self, machine: Machine, action: actions.MergeRound) -> None:
        world = self.world
        round_id = action.round
        parts = action.parts
        pulled = machine.pulled.get(round_id)
        state = machine.replica[round_id.fragment]
        if pulled is None:
            return
        if state is None or state.version != round_id.version - 1:
            world.handle(machine, events.MergeFailed(round_id, "the replica has moved on"))
            return
        if self._detect_corruption(machine, round_id.fragment):
            world.handle(machine, events.MergeFailed(round_id, "the anchor is damaged"))
            return
        world.check_merge(machine, round_id, parts)
        payload = merged_digest(pulled[part.peer].digest for part in parts)
        if machine.conduct.merges_falsely:
            payload = digest("false", payload)
        machine.merged[round_id] = after = state.apply(payload, action.outer_learning_rate)
        # The root of the median step count stands in for the norm. A limit of 0 means none.
        norm = min(sqrt(period_of(parts)), action.norm_limit or inf)
        num_bytes = world.swarm.bytes_at(action.density)
        world.handle(machine, events.RoundMerged(round_id, payload, num_bytes, after.digest, norm))

    def _detect_corruption(self, machine: Machine, fragment: int) -> bool:
        """Checks a state before it is used, and reports corruption to the node.

        Returns whether the state is corrupt.
        """
        state = machine.replica[fragment]
        if fragment in machine.rotten and state:
            self.world.handle(machine, events.StateDamaged(fragment, state.version))
        return fragment in machine.rotten

    def commit(self, machine: Machine, record: Record) -> None:
        """Makes the merged state of a round the machine's current state."""
        round_id = RoundId(record.fragment, record.version, record.term, record.attempt)
        self.world.records[record.digest] = record
        self._put(machine, record, machine.merged.pop(round_id))
        machine.pulled.pop(round_id, None)

    def _put(self, machine: Machine, record: Record, state: State) -> None:
        """Makes `state` current, and writes its merge to the disk or notes that this has failed."""
        p = record.fragment
        machine.replica[p] = state
        machine.newest[p] = record
        log = machine.disk.fragments[p]
        if not self.world.write(machine, lambda: log.put_merge(record, state)):
            log.miss((record,))

    # ---------------------------------------------------------------- records

    def fetch_records(self, machine: Machine, action: actions.FetchRecords) -> None:
        """Asks a peer for its merge records and snapshots."""
        peer = action.peer
        known = self._is_file_server(peer) or self.world.reaches(machine, peer)
        network = self.world.network
        delay_s = network.round_trip_s(machine.name, peer) if known else STALL_S
        self.world.soon(machine, delay_s, lambda: self._records_arrive(machine, action))

    def _records_arrive(self, machine: Machine, action: actions.FetchRecords) -> None:
        peer = action.peer
        fragment = action.fragment
        other = self.world.reaches(machine, peer)
        answer: events.Event
        if self._is_file_server(peer):
            snapshot = events.SnapshotInfo(0, genesis_digest(fragment))
            answer = events.RecordsFetched(peer, fragment, (), (snapshot,))
        elif not other or not other.node:
            answer = events.RecordsFailed(peer, fragment, "unreachable")
        # A node asks itself for records when it wants to reload a state from its own disk.
        elif other is machine and (log := _log_to_return_to(machine, fragment)):
            loaded = log.load()
            records = tuple(loaded[0].records) if loaded else ()
            answer = events.RecordsFetched(peer, fragment, records, log.offered())
        else:
            offered = other.offered(fragment)
            # The records reach back to that of the newest snapshot, so that one vouches for it.
            after = min([action.after_version, *(s.version - 1 for s in offered[:1])])
            records = other.node.records_after(fragment, max(0, after))
            answer = events.RecordsFetched(peer, fragment, records, offered)
        self.world.handle(machine, answer)

    # ---------------------------------------------------------------- catching up

    def catch_up(self, machine: Machine, action: actions.CatchUp) -> None:
        """Begins to download and apply the snapshot and merges that the action names."""
        fragment = action.fragment
        machine.catching_up[fragment] = machine.catching_up.get(fragment, 0) + 1
        transfer = Transfer(action)
        transfer.next_item()
        if action.stream_s:
            self._stream(machine, transfer)
        else:
            self._next_chunk(machine, transfer)

    def _stream(self, machine: Machine, transfer: Transfer) -> None:
        """Streams a merge, and reserves the parent's uplink even if the parent is still
        receiving."""
        world = self.world
        deadline = world.now + transfer.catch_up.stream_s
        parent = transfer.donors[0]
        wait_s = STALL_S
        if world.reaches(machine, parent):
            chunks = range(num_chunks(self._num_bytes(transfer)))
            wait_s = max(self._carry_chunk(machine, parent, transfer) for _ in chunks)
        wait_s = min(wait_s, transfer.catch_up.stream_s)
        world.soon(machine, wait_s, partial(self._stream_ends, machine, transfer, deadline))

    def _stream_ends(self, machine: Machine, transfer: Transfer, deadline: float) -> None:
        """Completes a stream once the parent has the merge. A failed stream becomes a
        plain fetch."""
        world = self.world
        parent = world.reaches(machine, transfer.donors[0])
        if parent and not parent.lying and world.now < deadline:
            if _has_item(parent, transfer):
                world.compute(machine, APPLY_S, partial(self._item_arrives, machine, transfer))
                return
            if parent.catching_up.get(transfer.catch_up.fragment):
                world.soon(machine, HOP_S, partial(self._stream_ends, machine, transfer, deadline))
                return
        world.handle(machine, events.StreamFailed(transfer.donors[0]))
        # The parent stays a donor, but is now the last choice.
        transfer.donors.append(transfer.donors.pop(0))
        self._next_chunk(machine, transfer)

    def _next_chunk(self, machine: Machine, transfer: Transfer) -> None:
        """Fetches the next chunk of the current item. Each outcome calls this again, until the
        transfer is complete or no donor is left."""
        world = self.world
        if _has_item(machine, transfer):
            world.compute(machine, APPLY_S, lambda: self._item_arrives(machine, transfer))
            return
        if not transfer.donors:
            self._fail(machine, transfer, "no donor has what is needed")
            return
        donor = self._fastest_donor(transfer)
        has = self._donor_has_item(machine, donor, transfer)
        if not has:
            delay_s = STALL_S if has is None else world.network.round_trip_s(machine.name, donor)
            world.soon(machine, delay_s, lambda: self._donor_fails(machine, transfer, donor))
        else:
            chunk_s = self._carry_chunk(machine, donor, transfer)
            world.soon(machine, chunk_s, lambda: self._chunk_ends(machine, transfer, donor))

    def _fastest_donor(self, transfer: Transfer) -> PeerId:
        """Picks the donor that would finish the next chunk soonest, or the first for a single
        chunk."""
        world = self.world
        at_once = transfer.donors[:DONORS_AT_ONCE]
        if num_chunks(self._num_bytes(transfer)) == 1:
            return at_once[0]
        chunk_bytes = self._chunk_bytes(transfer)
        return min(at_once, key=lambda d: world.network.sent_at(d, chunk_bytes, world.now))

    def _carry_chunk(self, machine: Machine, donor: PeerId, transfer: Transfer) -> float:
        """Sends one chunk over the network, and returns the seconds until it arrives."""
        world = self.world
        record = transfer.record()
        chunk_bytes = self._chunk_bytes(transfer)
        if record and record.synchronizer == donor:
            served = self.copies.get(record.payload_digest, 0.0)
            share = chunk_bytes / self._num_bytes(transfer)
            self.copies[record.payload_digest] = served + share
        return world.network.carry(donor, machine.name, chunk_bytes, world.now) - world.now

    def _chunk_bytes(self, transfer: Transfer) -> int:
        num_bytes = self._num_bytes(transfer)
        return num_bytes // num_chunks(num_bytes)

    def _num_bytes(self, transfer: Transfer) -> int:
        swarm = self.world.swarm
        record = transfer.record()
        if record is None:
            return swarm.state_bytes
        return record.payload_bytes if swarm.adaptive else swarm.payload_bytes

    def _donor_fails(self, machine: Machine, transfer: Transfer, donor: PeerId) -> None:
        transfer.donors.remove(donor)
        self._next_chunk(machine, transfer)

    def _donor_has_item(self, machine: Machine, donor: PeerId, transfer: Transfer) -> bool | None:
        """Whether the donor has the current item; None when it cannot be reached."""
        snapshot = transfer.catch_up.snapshot
        is_genesis = transfer.record() is None and snapshot is not None and snapshot.version == 0
        if self._is_file_server(donor):
            return is_genesis
        other = self.world.reaches(machine, donor)
        if not other:
            return None
        return (is_genesis and other.is_owner) or _has_item(other, transfer)

    def _is_file_server(self, peer: PeerId) -> bool:
        """Returns whether `peer` is a bootstrap peer without a node, which always
        serves version 0."""
        return peer == GENESIS_DONOR and not self.world.swarm.has_owner

    def _chunk_ends(self, machine: Machine, transfer: Transfer, donor: PeerId) -> None:
        """Keeps a chunk from any donor. Invalid bytes show only when the item is complete."""
        if not (self._is_file_server(donor) or self.world.reaches(machine, donor)):
            self._donor_fails(machine, transfer, donor)
            return
        if donor != GENESIS_DONOR and self.world.machines[donor].lying:
            transfer.liars.add(donor)
        transfer.chunk += 1
        if transfer.chunk < num_chunks(self._num_bytes(transfer)):
            self._next_chunk(machine, transfer)
            return
        transfer.chunk = 0
        if transfer.liars:
            self._reject_invalid_donors(machine, transfer)
            self._next_chunk(machine, transfer)
            return
        self.world.compute(machine, APPLY_S, lambda: self._item_arrives(machine, transfer))

    def _reject_invalid_donors(self, machine: Machine, transfer: Transfer) -> None:
        """Drops the donors that caused a digest mismatch, so that others serve the item again."""
        for donor in sorted(transfer.liars):
            self.refused_bytes[donor] += 1
            self.world.handle(machine, events.WrongBytes(donor, "bytes of another digest"))
            if donor in transfer.donors:
                transfer.donors.remove(donor)
        transfer.liars.clear()

    def _item_arrives(self, machine: Machine, transfer: Transfer) -> None:
        record = transfer.record()
        if record and self._detect_corruption(machine, record.fragment):
            self._fail(machine, transfer, "the anchor is damaged")
            return
        state = self._apply(machine, record) if record else self._load(machine, transfer.catch_up)
        if record and state.digest != record.state_digest:
            self._fail(machine, transfer, "our state had diverged", diverged=True)
            return
        if record:
            self._put(machine, record, state)
        fragment = transfer.catch_up.fragment
        has_more = transfer.next_item()
        if not has_more:
            machine.catching_up[fragment] -= 1
        event = events.StateReached(fragment, state.version, state.digest, record)
        self.world.handle(machine, event)
        if record is None:
            self.world.save(machine)  # the saved ledger must match the new lineage on disk
        if has_more:
            self._next_chunk(machine, transfer)

    @staticmethod
    def _apply(machine: Machine, record: Record) -> State:
        before = machine.replica[record.fragment]
        assert before and before.version == record.version - 1, (machine.name, before, record)
        return before.follow(record)

    def _load(self, machine: Machine, catch_up: actions.CatchUp) -> State:
        p = catch_up.fragment
        snapshot = catch_up.snapshot
        assert snapshot
        state = State(snapshot.version, snapshot.state_digest)
        machine.replica[p] = state
        machine.newest[p] = None
        machine.rotten.discard(p)
        log = machine.disk.fragments[p]
        vouching = catch_up.vouching
        following = catch_up.records
        if not self.world.write(machine, lambda: log.put_snapshot(state, vouching, following)):
            log.miss(vouching)
        return state

    def _fail(
        self, machine: Machine, transfer: Transfer, reason: str, diverged: bool = False
    ) -> None:
        fragment = transfer.catch_up.fragment
        machine.catching_up[fragment] -= 1
        self.world.handle(machine, events.CatchUpFailed(fragment, reason, diverged))


class DataPlane(Runtime):
    """Adds the handlers that move data to the runtime. `handlers` executes pulls and catch-ups."""

    def __init__(self, seed: int, swarm: Swarm, trace: Trace | None = None):
        super().__init__(seed, swarm, trace)
        self.network.attach(GENESIS_DONOR, RELAY_LINK)
        self.handlers = ActionHandlers(self)
        self.mixings = Mixings(self)
        self.audits = Audits(self)
        self.model_checks = ModelChecks(self)


def _has_item(machine: Machine, transfer: Transfer) -> bool:
    """Whether the machine has the current item, in memory or on disk."""
    record = transfer.record()
    if record:
        return machine.has_merge(record)
    p = transfer.catch_up.fragment
    info = transfer.catch_up.snapshot
    assert info
    return info in machine.offered(p) or any(e.has_snapshot(info) for e in machine.disk.logs_of(p))


def _log_to_return_to(machine: Machine, fragment: int) -> FragmentLog | None:
    """Returns the kept target of the owner's rollback, or else the fallback."""
    assert machine.node
    node = machine.node.state
    disk = machine.disk
    if fragment in node.rolling_back:
        return disk.kept_log(fragment, targets_of(rollback.newest(node))[fragment].digest)
    if disk.fallback and returns_to_fallback(node, fragment):
        return disk.fallback[fragment]
    return None


def _on_offer(
    machine: Machine, round_id: RoundId, asking: PeerId
) -> tuple[Contribution | None, PeerId | None]:
    """Returns the machine's contribution, and who may pull it.

    In a two-stage merge, a group's leader offers the group's merge to its upstream synchronizer.
    """
    assert machine.node
    register = machine.node.state.registers[round_id.fragment]
    if register.round and register.round.upstream == asking:
        return machine.aggregated.get(round_id), asking
    receiver = register.offer.synchronizer if register.offer else None
    return machine.shelf.get(round_id.fragment), receiver
