"""Decides what is written to the store and when, so that `replay` can restore the node's lineage.

A fragment's log is its lineage on disk: each merge with its signed record, and a snapshot of the
whole state every few merges. Usually `extend` writes a merge, and `snapshot` follows if one is due.
Of two lineages, the one with the greater `Weight` wins. When the node changes to another, `begin`
or `revert` restarts the log.

A merge that is over the `write_budget` stays in memory, with all later merges and snapshots, until
the budget allows a snapshot of the newest state. The log on disk is therefore always valid, but may
end before the newest state.

A node that serves its log to a joining peer is a "donor". Old versions stay while a peer is
downloading them (`Leases`). The running average of recent states, which is kept for the export,
shares the log's budget. All calls of the log block.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from p2pdiloco.errors import StoreError
from p2pdiloco.optim.fragment_state import FragmentState, StateDamagedError, verify_digest
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.signed.lineage import (
    RECORDS_KEPT,
    REVERT_DEPTH,
    Record,
    Weight,
    versions_to_pin,
)
from p2pdiloco_bootstrap.libp2p.transport.serving import FilePart
from p2pdiloco_daemon.storage.disk_queue import DiskQueue
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.store import SNAPSHOT_PERIOD, Store
from p2pdiloco_daemon.storage.write_budget import LINEAGE_SHARE, TokenBucket

SPARSE_SNAPSHOT_PERIODS = (4, 8, 16, 32)
"""The possible numbers of sparse merges between two snapshots. Each divides the next, so that
donors keep snapshots of the same versions even if their payload sizes vary."""
PERIODS_PER_STATE = 4
"""The snapshot period is chosen so that the merges of this many periods are no larger than one
state. All of those merges are kept, because replaying them is cheaper than fetching a snapshot. A
joining peer downloads at most one period of merges beside its snapshot."""
LOG_MERGES_MAX = PERIODS_PER_STATE * SPARSE_SNAPSHOT_PERIODS[-1]
"""The most merges that a restart replays."""
SHARE_FLOOR_BYTES = 1 << 18
"""Added to a fragment's size when the budget is divided, to allow for its records."""


LEASE_S = 300.0
"""A lease ends this long after the last read. It must outlast the pauses of a slow reader: eight
chunks of 1 MiB take 67 s at 1 Mbit/s, and a joining peer's four states take turns at each donor."""
FAR_BEHIND = 8
"""The log always has this many recent merges. A peer that reads older ones gets a lease on them."""
LEASE_MERGES_MAX = 128
"""The most merges that a lease reaches back. Each of them costs half a byte per parameter at 4
bits, and the 256 newest records must still lead from the leased version to the head."""


logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PendingSwitch:
    """A new lineage that does not yet outweigh the one on disk.

    Until it does, the log stays unchanged, because a crash would otherwise lose both lineages.
    """

    before: Weight
    """The weight of the lineage on disk."""
    records: dict[int, Record]
    """The new lineage's records so far, by version."""


@dataclass(slots=True)
class DeferredLog:
    """The part of a fragment's log that waits in memory for the write budget.

    It reaches back two snapshot periods.
    """

    bucket: TokenBucket
    merges: dict[int, tuple[Record, Buffer]] = field(default_factory=dict)
    snapshots: dict[int, tuple[FragmentState, bytes | None]] = field(default_factory=dict)
    newest: tuple[FragmentState, bytes | None] | None = None
    """The newest state and its record. It is None while the log on disk leads to that state."""
    saved_version: int = 0
    """The version that the log on disk reaches while `newest` is set."""
    shared_version: int = 0
    """The last version at which all donors took a snapshot."""
    average: tuple[int, Callable[[], None]] | None = None
    """An average that waits for the next snapshot: its size, and the call that writes it."""
    pinned: range = range(0)
    """The `versions_to_pin`, which are not pruned from memory or from disk. They lead to the last
    merge that two members have signed. The first is a snapshot's, and the others are merges."""

    def fall_behind(self, state: FragmentState, record: bytes | None, saved_version: int) -> None:
        """Notes that `state` is the newest one, and that the disk only reaches `saved_version`."""
        if self.newest is None:
            self.saved_version = saved_version
        self.newest = state, record

    def begin_period(self, version: int) -> None:
        """Starts a snapshot period at `version`, and forgets what precedes the previous period."""
        oldest = self.shared_version
        self.shared_version = version
        pinned_snapshot = self.pinned[:1]
        self.merges = {
            kept: merge
            for kept, merge in self.merges.items()
            if kept > oldest or kept in self.pinned
        }
        self.snapshots = {
            kept: snapshot
            for kept, snapshot in self.snapshots.items()
            if kept >= oldest or kept in pinned_snapshot
        }


class LineageLog:
    """Logs each fragment's merges, and restarts the log when the lineage changes."""

    def __init__(self, store: Store, replica: Replica, disk: DiskQueue) -> None:
        """Opens the logs. In a robust run, each reaches back `REVERT_DEPTH` merges.

        Such a run audits its merges, and may revert one that is false.
        """
        self._store = store
        self._depth = REVERT_DEPTH if replica.is_robust else 0
        self._keeps_budget = disk.keeps_budget
        self._switches: dict[int, PendingSwitch] = {}
        self._reverted: set[int] = set()
        self._sizes = [replica.state_bytes(p.index) for p in replica.fragments]
        self._missed: list[dict[int, bytes]] = [{} for _ in self._sizes]
        """For each fragment, the packed records of the merges that were not written, by version."""
        shares = [size + SHARE_FLOOR_BYTES for size in self._sizes]
        self._deferred = [  # The largest write is a snapshot together with an average.
            DeferredLog(disk.bucket(LINEAGE_SHARE * share / sum(shares), 2 * size))
            for size, share in zip(self._sizes, shares, strict=True)
        ]

    @property
    def num_unsaved(self) -> int:
        """The number of merges that are only in memory. Any thread may read it."""
        behind = ((each.newest, each.saved_version) for each in self._deferred)
        return sum(newest[0].version - saved for newest, saved in behind if newest)

    @property
    def has_deferred_writes(self) -> bool:
        return any(each.newest or each.average for each in self._deferred)

    @property
    def reverted(self) -> list[int]:
        """The fragments that were reverted, but whose log on disk still has the old lineage."""
        return sorted(self._reverted)

    def begin(
        self,
        state: FragmentState,
        vouching: Sequence[Record],
        following: Sequence[Record],
        before: Weight | None,
    ) -> None:
        """Starts the log at a loaded snapshot, once its lineage outweighs the one on disk.

        `vouching` are the records that lead to the snapshot, and `following` are those to apply
        next. `before` is the weight of the old lineage, or None if that need not be outweighed.
        """
        p = state.fragment
        records = {record.version: record for record in vouching}
        weight = vouching[-1].weight if vouching else Weight()
        switch = self._switches.get(p)
        # During a pending switch, the disk still has the lineage from before that switch.
        if before and switch:
            before = max(before, switch.before)
        if before is None or weight > before:
            self._restart(state, records, following)
        else:
            self._switches[p] = PendingSwitch(before, records)

    def revert(
        self, state: FragmentState, vouching: Sequence[Record], following: Sequence[Record]
    ) -> None:
        """Reverts the log to a lighter lineage at once.

        If the disk refuses that, it is tried again with each later merge.
        """
        records = {record.version: record for record in vouching}
        # Any merge outweighs `Weight()`, so `extend` repeats the restart if this one fails.
        self._switches[state.fragment] = PendingSwitch(Weight(), records)
        self._reverted.add(state.fragment)
        self._restart(state, records, following)

    def extend(
        self, state: FragmentState, record: Record, payload: Buffer, is_leased: bool = False
    ) -> None:
        """Logs the merge that led to `state`, or defers it if it is over budget.

        While a peer holds a lease, merges are written whatever the budget, because a lease reaches
        back further than the merges in memory.
        """
        p = state.fragment
        deferred = self._deferred[state.fragment]
        switch = self._switches.get(p)
        if switch:
            switch.records[record.version] = record
            if record.weight > switch.before:
                self._restart(state, switch.records, ())
            return
        deferred.pinned = versions_to_pin(record, (each.version for each in self.snapshots(p)))
        # A merge of the same version may still wait here from before a restart of the log.
        deferred.merges.pop(record.version, None)
        if deferred.newest is None and self._allows(p, len(payload)):
            with self._spending(p):
                self._save_merge(record, payload)
            return
        deferred.merges[record.version] = record, payload
        deferred.fall_behind(state, record.pack(), record.version - 1)
        self._miss(record)
        if is_leased:
            for version in sorted(deferred.merges):
                self._save_merge(*deferred.merges[version])
                del deferred.merges[version]

    def _allows(self, fragment: int, num_bytes: int) -> bool:
        return not self._keeps_budget or self._deferred[fragment].bucket.allows(num_bytes)

    @contextmanager
    def _spending(self, fragment: int) -> Iterator[None]:
        """Charges what the store writes during the block to the fragment's budget."""
        before = self._store.num_bytes_written
        yield
        self.charge(fragment, self._store.num_bytes_written - before)

    def charge(self, fragment: int, num_bytes: int) -> None:
        """Charges a write to the fragment's budget. An overdraft delays later ones."""
        self._deferred[fragment].bucket.spend(num_bytes)

    def _save_merge(self, record: Record, payload: Buffer) -> None:
        try:
            self._store.save_merge(record.fragment, record.version, payload, record.pack())
        except StoreError:
            self._miss(record)
            raise

    def _miss(self, record: Record) -> None:
        """Keeps the record of an unwritten merge, so that the next snapshot can save it."""
        missed = self._missed[record.fragment]
        missed[record.version] = record.pack()
        missed.pop(record.version - RECORDS_KEPT, None)

    def _restart(
        self, state: FragmentState, records: Mapping[int, Record], following: Sequence[Record]
    ) -> None:
        """Restarts a fragment's log at `state`, and drops what does not belong to its lineage."""
        earlier = {version: record.pack() for version, record in records.items()}
        own_record = earlier.pop(state.version, None)
        wanted = {record.version: record.pack() for record in following}
        missed = self._missed[state.fragment]
        deferred = self._deferred[state.fragment]
        known = earlier | wanted
        deferred.merges = {
            version: (record, payload)
            for version, (record, payload) in deferred.merges.items()
            if known.get(version) == record.pack()
        }
        deferred.snapshots = {
            version: (snapshot, packed)
            for version, (snapshot, packed) in deferred.snapshots.items()
            # The default equals no snapshot's record, not even a missing one, which is None.
            if earlier.get(version, b"") == packed
        }
        deferred.newest = None
        deferred.shared_version = 0
        self._store.restart_log(
            state, own_record, earlier, wanted, missed, keeps_past=self._depth > 0
        )
        missed.clear()
        self._switches.pop(state.fragment, None)
        self._reverted.discard(state.fragment)

    def snapshot(
        self, state: FragmentState, record: bytes, leased: Sequence[int], period: int | None = None
    ) -> None:
        """Saves a snapshot of `state`, if one is due and the budget allows it.

        Over the budget, a snapshot at a version that all donors share is kept in memory instead.
        `leased` are the versions that peers are downloading, which are not pruned. `period` is the
        `snapshot_period` of a sparse merge, and None for a dense one.
        """
        p = state.fragment
        version = state.version
        deferred = self._deferred[state.fragment]
        if p in self._switches:
            return
        every = period or SNAPSHOT_PERIOD
        num_kept = PERIODS_PER_STATE * (period or 0)
        is_shared = version % max(every, self._depth) == 0  # All donors keep this version.
        if is_shared:
            deferred.begin_period(version)
        if not self._store.wants_snapshot(p, version, period):
            return
        if self._allows_snapshot(p):
            with self._spending(p):
                self._save_newest(state, record, leased, num_kept)
            self._save_average(p)
            return
        if is_shared:
            deferred.snapshots[version] = state, record
        since = version - max((each.version for each in self._store.snapshots(p)), default=0)
        if leased and since >= LOG_MERGES_MAX:  # Only a snapshot prunes the log.
            self._save_newest(state, record, leased, num_kept)
        elif since >= PERIODS_PER_STATE * every:  # This bounds the replay at a restart.
            deferred.fall_behind(state, record, version)

    def snapshot_own(self, state: FragmentState, leased: Sequence[int]) -> None:
        """Saves a gossiping node's own state, which has no record, or defers it if over budget."""
        deferred = self._deferred[state.fragment]
        deferred.begin_period(state.version)
        if self._allows_snapshot(state.fragment):
            with self._spending(state.fragment):
                self._save_newest(state, None, leased)
            self._save_average(state.fragment)
        else:
            deferred.snapshots[state.version] = state, None
            deferred.fall_behind(state, None, state.version - 1)

    def _allows_snapshot(self, fragment: int) -> bool:
        average = self._deferred[fragment].average
        return self._allows(fragment, self._sizes[fragment] + (average[0] if average else 0))

    def _save_newest(
        self, state: FragmentState, record: bytes | None, leased: Sequence[int], num_kept: int = 0
    ) -> None:
        """Saves the newest state, after which the log on disk is no longer behind."""
        self._save_snapshot(state, record, leased, num_kept)
        self._deferred[state.fragment].newest = None

    def _save_snapshot(
        self, state: FragmentState, record: bytes | None, leased: Sequence[int], num_kept: int
    ) -> None:
        missed = self._missed[state.fragment]
        deferred = self._deferred[state.fragment]
        # A state without a record, as under gossip, has no merges that could be reverted.
        depth = self._depth if record else 0
        self._store.save_snapshot(state, record, leased, missed, num_kept, depth, deferred.pinned)
        missed.clear()
        deferred.snapshots.pop(state.version, None)

    def keep_average(self, fragment: int, num_bytes: int, write: Callable[[], None]) -> None:
        """Calls `write` for an average now, or else together with the next snapshot.

        An export cannot use an average that is ahead of the log on disk. A later call replaces a
        write that is still waiting.
        """
        self._deferred[fragment].average = num_bytes, write
        if self._deferred[fragment].newest is None and self._allows(fragment, num_bytes):
            self._save_average(fragment)

    def _save_average(self, fragment: int) -> None:
        deferred = self._deferred[fragment]
        average = deferred.average
        if average:
            deferred.average = None
            num_bytes, write = average
            write()
            deferred.bucket.spend(num_bytes)

    def flush(self, fragment: int, leased: Sequence[int]) -> None:
        """Writes the fragment's deferred state and average, outside the budget."""
        if fragment not in self._switches:
            newest = self._deferred[fragment].newest
            if newest:
                self._save_newest(*newest, leased)
            self._save_average(fragment)

    # ---------------------------------------------------------------- reading what is in memory

    def snapshots(self, fragment: int) -> list[SnapshotInfo]:
        """Lists the snapshots on disk and in memory, newest first."""
        held = self._deferred[fragment].snapshots.values()
        found = {each.version: each for each in self._store.snapshots(fragment)}
        found |= {state.version: SnapshotInfo(state.version, state.digest) for state, _ in held}
        return [found[version] for version in sorted(found, reverse=True)]

    def has_gap(self, state: FragmentState) -> bool:
        """Returns whether the log lacks a way to this state, as it does after a failed write."""
        p = state.fragment
        is_only_deferred = p in self._switches or self._deferred[p].newest
        return not (is_only_deferred or self._store.leads_to(p, state.version))

    def held_merge(self, fragment: int, version: int, digest: str) -> Buffer | None:
        """Returns the payload of a merge that waits in memory, or None."""
        held = self._deferred[fragment].merges.get(version)
        if held is None:
            return None
        record, payload = held
        return payload if record.payload_digest == digest else None

    def held_state(self, fragment: int, version: int, digest: str) -> FragmentState | None:
        """Returns a snapshot that waits in memory, or None.

        A damaged one is dropped with a warning.
        """
        snapshots = self._deferred[fragment].snapshots
        if version not in snapshots:
            return None
        state, _ = snapshots[version]
        if state.digest != digest:
            return None
        try:
            verify_digest(state)
        except StateDamagedError as error:
            logger.warning("%s", error)
            del snapshots[version]
            return None
        return state

    def state_part(
        self, fragment: int, version: int, digest: str, leased: Sequence[int]
    ) -> FilePart | None:
        """Returns where a snapshot lies on disk, so that it can be sent to a peer.

        A snapshot that is only in memory is written first, regardless of the budget.
        """
        if fragment not in self._switches and self.held_state(fragment, version, digest):
            with logging_store_errors():
                held = self._deferred[fragment].snapshots[version]
                self._save_snapshot(*held, leased, 0)
        return self._store.state_part(fragment, version, digest)


def snapshot_period(state_bytes: int, payload_bytes: int) -> int:
    """Returns the number of sparse merges of this size between two snapshots."""
    num_merges = state_bytes // (PERIODS_PER_STATE * payload_bytes)
    fitting = (period for period in SPARSE_SNAPSHOT_PERIODS if period <= num_merges)
    return max(fitting, default=SPARSE_SNAPSHOT_PERIODS[0])


class Leases:
    """Keeps old snapshots and merges from being pruned while a slow peer is fetching them.

    A peer that reads a state holds a lease on that snapshot and on the merges after it. A lease is
    bounded in time, and in how far back it reaches. Only the event loop uses this class.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._read_at: list[dict[int, float]] = [{} for _ in replica.fragments]
        """For each fragment, the time at which each leased version was last read."""

    def renew(self, fragment: int, version: int) -> None:
        """Starts or extends the lease on a version.

        One that is out of range is ignored, because `version` comes from a peer.
        """
        held = self._replica.state(fragment)
        if held and held.version - LEASE_MERGES_MAX <= version <= held.version:
            self._read_at[fragment][version] = asyncio.get_running_loop().time()

    def versions(self, fragment: int, newest: int) -> tuple[int, ...]:
        """Expires old leases and returns the leased versions, most recently read first."""
        now = asyncio.get_running_loop().time()
        read_at = self._read_at[fragment]
        for version in list(read_at):
            if now > read_at[version] + LEASE_S or version < newest - LEASE_MERGES_MAX:
                del read_at[version]
        return tuple(sorted(read_at, key=lambda v: (read_at[v], v), reverse=True))
