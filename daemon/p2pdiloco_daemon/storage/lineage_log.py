"""Writes this node's lineage to the store, and replays it after a restart.

All calls block.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeAlias

from p2pdiloco.errors import PeerError, StoreError
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.lineage import (
    RECORDS_KEPT,
    ROLLBACK_MAX,
    Chain,
    Record,
    Signer,
    check_record,
    describe,
    unpack_record,
)
from p2pdiloco_daemon.storage.store import Store, StoredFragment, StoredMerge

Weight: TypeAlias = tuple[int, int]
"""The weight of a lineage at a version, as in `Record.weight`."""

SPARSE_SNAPSHOT_PERIODS = (4, 8, 16, 32)
"""Merges between snapshots. Each divides the next, so donors agree while payload sizes vary. The
last bounds the replay at a restart."""
PERIODS_PER_STATE = 4
"""The merges of this many periods weigh at most one state. They are all kept, since replaying them
is cheaper than fetching a snapshot. A joiner downloads one period at most beside its snapshot."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Adopting:
    """A new lineage that does not yet outweigh the one on disk. Until it does, the log stays
    unchanged, because a crash would otherwise lose both."""

    before: Weight
    records: dict[int, Record]


class LineageLog:
    """Logs each fragment's merges, and restarts the log when the lineage changes."""

    def __init__(self, store: Store, num_fragments: int, may_roll_back: bool = False) -> None:
        """If it `may_roll_back`, the log reaches back `ROLLBACK_MAX` merges."""
        self._store = store
        self._depth = ROLLBACK_MAX if may_roll_back else 0
        self._adopting: dict[int, Adopting] = {}
        self._missed: list[dict[int, bytes]] = [{} for _ in range(num_fragments)]
        """Records of merges that the disk refused."""

    def begin(
        self,
        state: FragmentState,
        vouching: Sequence[Record],
        following: Sequence[Record],
        before: Weight | None,
    ) -> None:
        """Switches to the lineage of `NodeStorage.load` once it outweighs the one on disk."""
        p, records = state.fragment, {record.version: record for record in vouching}
        weight = vouching[-1].weight if vouching else (0, 0)
        if before and (adopting := self._adopting.get(p)):
            before = max(before, adopting.before)
        if before is None or weight > before:
            self._restart(state, records, following)
        else:
            self._adopting[p] = Adopting(before, records)

    def roll_back(
        self, state: FragmentState, vouching: Sequence[Record], following: Sequence[Record]
    ) -> None:
        """Switches to a lighter lineage at once. If the disk refuses, each merge tries again."""
        records = {record.version: record for record in vouching}
        self._adopting[state.fragment] = Adopting((0, 0), records)
        self._restart(state, records, following)

    def extend(self, state: FragmentState, record: Record, payload: Buffer) -> None:
        """Logs the merge that led to `state`."""
        adopting = self._adopting.get(state.fragment)
        if adopting is None:
            self._save_merge(record, payload)
            return
        adopting.records[record.version] = record
        if record.weight > adopting.before:
            self._restart(state, adopting.records, ())

    def _save_merge(self, record: Record, payload: Buffer) -> None:
        try:
            self._store.save_merge(record.fragment, record.version, payload, record.pack())
        except StoreError:
            missed = self._missed[record.fragment]
            missed[record.version] = record.pack()
            missed.pop(record.version - RECORDS_KEPT, None)
            raise

    def _restart(
        self, state: FragmentState, records: Mapping[int, Record], following: Sequence[Record]
    ) -> None:
        earlier = {version: record.pack() for version, record in records.items()}
        made = earlier.pop(state.version, None)
        wanted = {record.version: record.pack() for record in following}
        missed = self._missed[state.fragment]
        self._store.restart_log(state, made, earlier, wanted, missed, keeps_past=self._depth > 0)
        missed.clear()
        self._adopting.pop(state.fragment, None)

    def snapshot(
        self, state: FragmentState, record: bytes, leased: Sequence[int], period: int | None = None
    ) -> None:
        """Saves a snapshot if one is due. For `leased`, see `Store.save_snapshot`; `period` is the
        `snapshot_period` of a sparse merge."""
        if state.fragment in self._adopting:
            return
        if self._store.wants_snapshot(state.fragment, state.version, period):
            missed, num_kept = self._missed[state.fragment], PERIODS_PER_STATE * (period or 0)
            self._store.save_snapshot(state, record, leased, missed, num_kept, self._depth)
            missed.clear()


def snapshot_period(state_bytes: int, payload_bytes: int) -> int:
    """The number of sparse merges of this size between two snapshots."""
    num_merges = state_bytes // (PERIODS_PER_STATE * payload_bytes)
    fitting = (period for period in SPARSE_SNAPSHOT_PERIODS if period <= num_merges)
    return max(fitting, default=SPARSE_SNAPSHOT_PERIODS[0])


def replay(
    stored: StoredFragment,
    run_id: str,
    genesis_digest: str,
    signer: Signer,
    replica: Replica,
    on_merge: Callable[[Record, Buffer], None],
) -> Chain:
    """Replays the log into the replica, and returns the chain of its records.

    Raises PeerError if the snapshot is not of this run. An invalid merge ends it with a warning.
    """
    chain = _chain_at(stored, run_id, genesis_digest, signer)
    replica.put(stored.state)
    try:
        for merge in stored.merges:
            record = _record_after(chain, merge, run_id, signer)
            _replay_merge(replica, record, merge.payload)
            on_merge(record, merge.payload)
            chain.append(record)
    except PeerError as error:
        p = stored.state.fragment
        logger.warning("fragment %d: on disk nothing follows v%d: %s", p, chain.version, error)
    return chain


def _record_after(chain: Chain, merge: StoredMerge, run_id: str, signer: Signer) -> Record:
    """Returns the merge's record. Raises PeerError unless it follows the head of the chain."""
    record = unpack_record(merge.record)
    check_record(record, run_id, signer)
    if record.version != chain.version + 1 or record.parent != chain.digest:
        raise PeerError(f"{describe(record)} is of another lineage")
    return record


def _replay_merge(replica: Replica, record: Record, payload: Buffer) -> None:
    """Applies a merge. Raises PeerError unless it leads to the state that its record names."""
    state = replica.follow(record, payload)
    if state.digest != record.state_digest:
        raise PeerError(f"{describe(record)} leads to another state than its record says")
    replica.put(state)


def _chain_at(stored: StoredFragment, run_id: str, genesis_digest: str, signer: Signer) -> Chain:
    """The chain that ends at a stored snapshot; PeerError if its record does not vouch for it."""
    if stored.record is None:
        if stored.state.digest != genesis_digest:
            raise PeerError("its version 0 is not this run's genesis")
        return Chain(0, genesis_digest)
    record = unpack_record(stored.record)
    check_record(record, run_id, signer)
    if record.state_digest != stored.state.digest:
        raise PeerError(f"its snapshot of v{record.version} is not what the record says")
    lineage = _connected_to(record, stored.earlier)
    return Chain(lineage[0].version - 1, lineage[0].parent, lineage)


def _connected_to(record: Record, earlier: Sequence[bytes]) -> list[Record]:
    """The newest of `earlier` that lead to `record` without a break, and `record`, oldest first.

    They tell what became of tokens that were merged after the ledger was last saved, and where
    another lineage leaves ours.
    """
    connected = [record]
    with suppress(PeerError):  # what does not read ends the chain as well
        for packed in reversed(earlier[-(RECORDS_KEPT - 1) :]):
            before = unpack_record(packed)
            if before.digest != connected[-1].parent:
                break
            connected.append(before)
    return connected[::-1]
