"""A simulated disk that stores digests only. It survives a crash, and can be full or slow."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT, Chain, Record, versions_to_pin
from p2pdiloco.protocol.signed.orders import Order, amendment_of

SNAPSHOT_EVERY = 4
"""A fragment's log gets a snapshot after this many merges."""
SNAPSHOTS_KEPT = 2
WRITES_MAX = 64
"""The length of a slow disk's queue. Further writes fail, as on a full disk."""


def digest(*parts: object) -> str:
    """Returns the BLAKE2b-256 digest, in hex, of any values that have a stable repr."""
    return hashlib.blake2b(repr(parts).encode(), digest_size=32).hexdigest()


def genesis_digest(fragment: int) -> str:
    return digest("genesis", fragment)


@dataclass(frozen=True, slots=True)
class State:
    """The replica's state of a fragment."""

    version: int
    digest: str

    def apply(self, payload_digest: str, rate: float | None = None) -> State:
        """Returns the state after a merge; `rate` is an amended outer learning rate."""
        step = (payload_digest, rate) if rate else payload_digest
        return State(self.version + 1, digest("state", self.digest, step))

    def follow(self, record: Record) -> State:
        """Returns the state after the merge that `record` describes."""
        return self.apply(record.payload_digest, amendment_of(record.amendment).outer_learning_rate)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A state on disk, with the record of the merge that made it. The genesis has no record."""

    state: State
    record: Record | None


@dataclass
class FragmentLog:
    """One fragment on disk: periodic snapshots, the merges since the oldest, and older records.

    A failed write leaves a `gap`, so the next write is a snapshot. Until then the `missed` records
    stay in memory.
    """

    snapshots: list[Snapshot] = field(default_factory=list)
    merges: dict[int, Record] = field(default_factory=dict)
    records: dict[int, Record] = field(default_factory=dict)
    gap: bool = False
    missed: dict[int, Record] = field(default_factory=dict)

    def miss(self, records: Sequence[Record]) -> None:
        """Notes that these records could not be written."""
        self.gap = True
        self.missed |= {record.version: record for record in records}

    def put_snapshot(
        self, state: State, vouching: Sequence[Record], following: Sequence[Record] = ()
    ) -> None:
        """Restarts the log from a snapshot, and keeps the entries that lie on its lineage.

        `vouching` are the records that lead to the snapshot, and `following` those that come after
        it.
        """
        first = vouching[0].version if vouching else 0
        self.records = {v: r for v, r in (self.records | self.missed).items() if v < first}
        self.records |= {record.version: record for record in vouching}
        self.records = {v: r for v, r in self.records.items() if v > state.version - RECORDS_KEPT}
        wanted = {record.digest for record in following}
        self.merges = {v: r for v, r in self.merges.items() if r.digest in wanted}
        self.snapshots = [Snapshot(state, vouching[-1] if vouching else None)]
        self.forget_gap()

    def forget_gap(self) -> None:
        self.gap = False
        self.missed = {}

    def put_merge(self, record: Record, state: State) -> None:
        """Appends a merge, takes a snapshot if one is due, and prunes old entries."""
        if self.gap:
            self.put_snapshot(state, (record,))
            return
        self.merges[record.version] = self.records[record.version] = record
        self.records.pop(record.version - RECORDS_KEPT, None)
        newest = self.snapshots[-1].state.version
        if record.version % SNAPSHOT_EVERY == 0 or record.version - newest > SNAPSHOT_EVERY:
            held = {each.state.version: each for each in (*self.snapshots, Snapshot(state, record))}
            oldest = [*held][-SNAPSHOTS_KEPT:][0]
            # The last witnessed merge stays reachable. The first pinned version is that of a
            # snapshot, and the others are the merges that lead on from it.
            pinned = versions_to_pin(record, held)
            self.snapshots = [each for v, each in held.items() if v >= oldest or v in pinned[:1]]
            self.merges = {v: r for v, r in self.merges.items() if v > oldest or v in pinned[1:]}

    def offered(self) -> tuple[SnapshotInfo, ...]:
        """Returns the snapshots that this machine offers as a donor, newest first."""
        return tuple(SnapshotInfo(s.state.version, s.state.digest) for s in self.snapshots[::-1])

    @property
    def heads(self) -> list[Record]:
        """The records of the snapshots."""
        return [snapshot.record for snapshot in self.snapshots if snapshot.record]

    def has_snapshot(self, snapshot: SnapshotInfo) -> bool:
        return snapshot in self.offered()

    def has_merge(self, record: Record) -> bool:
        held = self.merges.get(record.version)
        return held is not None and held.payload_digest == record.payload_digest

    def load(self) -> tuple[Chain, State] | None:
        """Returns the connected records and the newest state that they lead to."""
        if not self.snapshots:
            return None
        newest = self.snapshots[-1]
        state = newest.state
        chain = self._chain_to(newest)
        while following := self.merges.get(chain.version + 1):
            chain.append(following)
            state = state.follow(following)
        return chain, state

    def _chain_to(self, snapshot: Snapshot) -> Chain:
        lineage: list[Record] = []
        record = snapshot.record
        while record:
            lineage.append(record)
            before = self.records.get(record.version - 1)
            record = before if before and before.digest == record.parent else None
        if not lineage:
            return Chain(snapshot.state.version, snapshot.state.digest)
        oldest = lineage[-1]
        return Chain(oldest.version - 1, oldest.parent, lineage[::-1][-RECORDS_KEPT:])


@dataclass
class Disk:
    """A machine's disk.

    `saved` is the node's last saved state, which a restart passes through JSON. Writes happen one
    after the other, and each takes `write_s`. `waiting` is the number of pending writes, and the
    last of them ends at `free_at`.
    """

    fragments: list[FragmentLog]
    saved: dict[str, Any] | None = None
    incarnation: int = 0
    full: bool = False
    write_s: float = 0.0
    waiting: int = 0
    free_at: float = 0.0
    orders: list[Order] = field(default_factory=list)
    proofs: dict[str, list[str]] = field(default_factory=dict)
    """The digests of a false record's inputs, by the record's digest."""
    fallback: list[FragmentLog] | None = None
    """The model to return to, which is kept during a trial or a change of lineage."""
    kept: list[list[FragmentLog]] = field(default_factory=list)
    """The bootstrap peer's states for a rollback."""

    def logs_of(self, fragment: int) -> list[FragmentLog]:
        """Returns the fragment's logs in the current model, the fallback and the kept models."""
        return [logs[fragment] for logs in (self.fragments, self.fallback, *self.kept) if logs]

    def kept_log(self, fragment: int, digest: str) -> FragmentLog | None:
        """Returns the kept state that the record with this digest has made."""
        logs = (logs[fragment] for logs in self.kept)
        return next((log for log in logs if digest in (r.digest for r in log.heads)), None)

    @classmethod
    def empty(cls, num_fragments: int, incarnation: int = 0) -> Disk:
        return cls([FragmentLog() for _ in range(num_fragments)], incarnation=incarnation)

    def power_lost(self) -> None:
        """Drops the pending writes."""
        self.waiting = 0
        self.free_at = 0.0
        for log in self.fragments:
            log.forget_gap()
