"""Restores a fragment from the snapshot and the merges that `lineage_log` has written.

All calls block.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2pdiloco.errors import P2PDilocoError, PeerError
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.signed.lineage import (
    RECORDS_KEPT,
    Chain,
    Record,
    Signer,
    Weight,
    check_record,
    describe,
    unpack_record,
)
from p2pdiloco_daemon.storage.files import Entry, read_head
from p2pdiloco_daemon.storage.store import FALLBACK, StoredFragment, StoredMerge

logger = logging.getLogger(__name__)


def replay(
    stored: StoredFragment,
    run_id: str,
    genesis_digest: str,
    signer: Signer,
    replica: Replica,
    on_merge: Callable[[Record, Buffer], None],
) -> Chain:
    """Replays a stored log into the replica, and returns the chain of its records.

    Raises PeerError if the snapshot is not of this run. An invalid merge only ends the replay, with
    a warning. `on_merge` is called with each merge that was applied.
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
        logger.warning(
            "fragment %d: the replay of the log stops at v%d: %s", p, chain.version, error
        )
    return chain


class SavedHead(NamedTuple):
    """The newest version of a fragment on disk, with its lineage's weight and digest."""

    version: int
    weight: Weight
    digest: str


def saved_heads(directory: Path) -> Iterator[SavedHead]:
    """Yields the newest readable head of each fragment, without verifying any record.

    The heads are those of the model that an export would take, which is the fallback while there is
    one.
    """
    for current in sorted(directory.glob("fragments/[0-9]*")):
        kept = directory / FALLBACK / current.relative_to(directory)
        folder = kept if kept.exists() else current
        files = [p for p in folder.glob("*") if p.suffix in (".snapshot", ".merge")]
        versions = sorted(((int(p.stem), p) for p in files if p.stem.isdecimal()), reverse=True)
        for version, path in versions:
            with suppress(P2PDilocoError, ValueError):  # A running node may have pruned the file.
                yield _head_of(read_head(path, int(folder.name), version))
                break


def _head_of(entry: Entry) -> SavedHead:
    if not entry.record:
        return SavedHead(entry.version, Weight(), entry.digest)
    record = unpack_record(entry.record)
    return SavedHead(entry.version, record.weight, record.digest)


def _record_after(chain: Chain, merge: StoredMerge, run_id: str, signer: Signer) -> Record:
    """Returns the merge's record. Raises PeerError unless it follows the head of the chain."""
    record = unpack_record(merge.record)
    check_record(record, run_id, signer)
    if record.version != chain.version + 1 or record.parent != chain.digest:
        raise PeerError(f"{describe(record)} does not continue the chain")
    return record


def _replay_merge(replica: Replica, record: Record, payload: Buffer) -> None:
    """Applies a merge. Raises PeerError unless it leads to the state that its record names."""
    state = replica.follow(record, payload)
    if state.digest != record.state_digest:
        raise PeerError(f"{describe(record)} does not give the state digest in its record")
    replica.put(state)


def _chain_at(stored: StoredFragment, run_id: str, genesis_digest: str, signer: Signer) -> Chain:
    """Returns the chain that ends at a snapshot. Raises PeerError unless its record is valid."""
    if stored.record is None:
        if stored.state.digest != genesis_digest:
            raise PeerError("its version 0 is not this run's genesis")
        return Chain(0, genesis_digest)
    record = unpack_record(stored.record)
    check_record(record, run_id, signer)
    if record.state_digest != stored.state.digest:
        raise PeerError(f"its snapshot of v{record.version} does not match its record")
    lineage = _connected_to(record, stored.earlier)
    return Chain(lineage[0].version - 1, lineage[0].parent, lineage)


def _connected_to(record: Record, earlier: Sequence[bytes]) -> list[Record]:
    """Returns the unbroken line of `record`'s ancestors in `earlier`, followed by `record`.

    The ancestors account for tokens that were merged since the ledger was saved, and let the core
    find where a fork began.
    """
    connected = [record]
    with suppress(PeerError):  # An unreadable record ends the line too.
        for packed in reversed(earlier[-(RECORDS_KEPT - 1) :]):
            before = unpack_record(packed)
            if before.digest != connected[-1].parent:
                break
            connected.append(before)
    return connected[::-1]
