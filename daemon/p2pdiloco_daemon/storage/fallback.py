"""Keeps the current model as a fallback, during a trial or a change of lineage.

The fallback is a second store, in DIR/fragments/fallback. Its files are hard links to those of the
log, so keeping it costs no write. A state that the log has not reached yet stays in memory. The
folder is created and removed by a rename, and a `Store` that finds it at its start restores the log
from it.

A `FragmentCheckpoint` is a fragment's state with the records that lead to it. All calls block.
"""

import shutil
from pathlib import Path

from p2pdiloco.errors import P2PDilocoError, StoreError
from p2pdiloco.optim.fragment_state import FragmentState, StateDamagedError, verify_digest
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.kept_states import Checkpoint, FragmentCheckpoint
from p2pdiloco_daemon.storage.lineage_log import LineageLog
from p2pdiloco_daemon.storage.store import FALLBACK, UNFINISHED_FALLBACK, Store


class Fallback:
    """The model to which this node can revert. There is at most one."""

    def __init__(self, store: Store, log: LineageLog, num_fragments: int) -> None:
        self._store = store
        self._log = log
        self._num_fragments = num_fragments
        self._kept: Store | None = None
        self._records: dict[int, tuple[Record, ...]] = {}
        self._unwritten: dict[int, FragmentCheckpoint] = {}
        """By fragment, the states of the fallback that are only in memory."""

    def keep(self, model: Checkpoint) -> None:
        """Replaces the fallback by `model`.

        If that raises StoreError or StateDamagedError, there is no fallback afterwards.
        """
        self.drop()
        unfinished = self._store.directory / UNFINISHED_FALLBACK
        folder = self._store.directory / FALLBACK
        try:
            with self._open(unfinished) as kept:
                unwritten = [held for held in model if not self._pin(held, kept)]
            with disk_access(folder):
                unfinished.replace(folder)
        except P2PDilocoError:
            shutil.rmtree(unfinished, ignore_errors=True)
            raise
        self._kept = Store(folder, self._num_fragments, read_only=True)
        self._kept.scratch = self._store.scratch
        self._records = {held.state.fragment: held.records for held in model}
        self._unwritten = {held.state.fragment: held for held in unwritten}

    def _open(self, directory: Path) -> Store:
        return Store(directory, self._num_fragments, is_locked=True, has_scratch_files=False)

    def _pin(self, held: FragmentCheckpoint, kept: Store) -> bool:
        """Links a fragment's log into `kept`, and returns whether it reaches the state in `held`.

        If no snapshot could be linked, the state is written instead.
        """
        p = held.state.fragment
        self._store.link_log(p, _packed(held), kept)
        if not kept.snapshots(p):
            self._write(held, kept)
        return kept.leads_to(p, held.state.version)

    def _write(self, held: FragmentCheckpoint, kept: Store) -> None:
        state = held.state
        packed = _packed(held)
        before = kept.num_bytes_written
        verify_digest(state)
        kept.save_snapshot(state, packed.get(state.version), missed=packed)
        self._log.charge(state.fragment, kept.num_bytes_written - before)

    def flush(self) -> None:
        """Writes the states that are only in memory, outside the budget. Raises StoreError."""
        for p, held in list(self._unwritten.items()):
            try:
                self._write(held, self._open(self._store.directory / FALLBACK))
            except StateDamagedError as error:
                raise StoreError(str(error)) from error
            del self._unwritten[p]

    def drop(self) -> None:
        """Removes the fallback. Raises StoreError.

        If a fragment was reverted but that could not be written, its log is first restored from the
        fallback.
        """
        self._kept = None
        self._records = {}
        self._unwritten = {}
        self._store.end_fallback(restored=self._log.reverted)

    def lineage(self, fragment: int) -> tuple[tuple[Record, ...], tuple[SnapshotInfo, ...]] | None:
        """Returns the fallback's records and snapshots as a donor would offer them, or None."""
        if self._kept is None or fragment not in self._records:
            return None
        held = self._unwritten.get(fragment)
        if held:
            return held.records, (SnapshotInfo(held.state.version, held.state.digest),)
        return self._records[fragment], tuple(self._kept.snapshots(fragment))

    def read_state(self, fragment: int, version: int, digest: str) -> FragmentState | None:
        """Returns a state of the fallback, or None. Raises StateDamagedError."""
        held = self._unwritten.get(fragment)
        if held and held.state.digest == digest:
            verify_digest(held.state)
            return held.state
        return self._kept.read_state(fragment, version, digest) if self._kept else None

    def read_merge(self, fragment: int, version: int, digest: str) -> bytes | None:
        return self._kept.read_merge(fragment, version, digest) if self._kept else None


def _packed(held: FragmentCheckpoint) -> dict[int, bytes]:
    """Returns the packed records by their version."""
    return {record.version: record.pack() for record in held.records}
