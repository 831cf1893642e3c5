"""Takes checkpoints of the model, and stores those that the owner keeps as targets of rollbacks.

    FOLDER/VERSION/P.snapshot   a fragment's packed state, and the newest records that lead to it
    FOLDER/VERSION/state.json   the description of the whole model, a `KeptState`

The description is written last and removed first, so a state that has one is complete. All calls
block. Any process may read, but only the bootstrap peer writes.
"""

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgpack
from pydantic import BaseModel, ValidationError

from p2pdiloco.errors import P2PDilocoError, StoreError
from p2pdiloco.optim.fragment_state import (
    FragmentState,
    num_packed_values,
    state_parts,
    unpack_state,
)
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.signed.lineage import Record, unpack_record
from p2pdiloco.protocol.signed.orders import Rollback, Target
from p2pdiloco.views import FragmentView
from p2pdiloco_bootstrap.libp2p.transport.serving import FilePart
from p2pdiloco_daemon.storage.files import (
    Entry,
    disk_access,
    logging_store_errors,
    pack_head,
    read_head,
    read_large_body,
    read_small,
    warn_skipped,
    write_whole,
)
from p2pdiloco_daemon.storage.scratch import Scratch

RECORDS_MAX = 16
"""The most records that are kept with a state. Even at their largest, they fit a checksummed file's
head."""

_DESCRIPTION = "state.json"


class FragmentCheckpoint(NamedTuple):
    """A fragment's state, and the newest records that lead to it."""

    state: FragmentState
    records: tuple[Record, ...]


type Checkpoint = Sequence[FragmentCheckpoint]
"""The states of all fragments, with the merge records that vouch for them."""


class KeptState(BaseModel, frozen=True):
    """The description of one kept model."""

    targets: tuple[Target, ...]
    digests: tuple[str, ...]
    """The state digest of each fragment."""
    tokens: int
    taken_at: float
    """When the state was kept, in Unix seconds."""
    loss: float | None = None
    """The held-out loss at that time, in nats per token. In an RL run, the negative reward."""
    before_order: int | None = None
    """The number of the amendment before which the state was kept, if that was the occasion."""
    has_all_members: bool = False
    """Whether the state was kept because a member with its own data had just gone."""

    @property
    def version(self) -> int:
        return Rollback(self.targets).version


def checkpoint_of(replica: Replica, fragments: Sequence[FragmentView]) -> Checkpoint | None:
    """Returns the current model, or None while a state is missing or is ahead of its chain."""
    checkpoint = []
    for fragment in fragments:
        state = replica.state(fragment.index)
        chain = fragment.chain
        if not (state and chain):
            return None
        digest = chain.head.state_digest if chain.head else chain.digest
        if state.digest != digest:
            return None
        checkpoint.append(FragmentCheckpoint(state, tuple(chain.records)))
    return checkpoint


def best_of(states: Sequence[KeptState]) -> KeptState | None:
    """Returns the state with the lowest held-out loss, or None if none was evaluated."""
    evaluated = [state for state in states if state.loss is not None]
    return min(evaluated, key=lambda state: state.loss or 0.0, default=None)


def last_with_all_members(states: Sequence[KeptState]) -> KeptState | None:
    """Returns the newest state in which all members had a part. `states` must be oldest first."""
    return next((state for state in reversed(states) if state.has_all_members), None)


class KeptStates:
    """Reads and writes the kept states in one folder."""

    def __init__(self, folder: Path, scratch: Scratch) -> None:
        self.folder = folder
        self._scratch = scratch

    def listed(self) -> list[KeptState]:
        """Returns the descriptions of the complete states, oldest first."""
        found = []
        for path in self.folder.glob(f"*/{_DESCRIPTION}"):
            try:
                found.append(KeptState.model_validate_json(read_small(path) or b""))
            except ValidationError:
                warn_skipped(path, "is damaged")
        return sorted(found, key=lambda state: state.taken_at)

    def write(self, kept: KeptState, checkpoint: Checkpoint) -> None:
        """Saves a state. If the disk fails, it raises StoreError and leaves nothing behind."""
        folder = self.folder / str(kept.version)
        try:
            with disk_access(folder):
                folder.mkdir(parents=True, exist_ok=True)
            for state, records in checkpoint:
                packed = msgpack.packb([record.pack() for record in records[-RECORDS_MAX:]])
                parts = state_parts(state)
                head = pack_head(state.fragment, state.version, packed, parts, state.digest)
                write_whole(self._path(kept, state.fragment), head, parts)
            self.describe(kept)
        except StoreError:
            shutil.rmtree(folder, ignore_errors=True)
            raise

    def describe(self, kept: KeptState) -> None:
        """Writes or replaces a state's description. Raises StoreError."""
        path = self.folder / str(kept.version) / _DESCRIPTION
        write_whole(path, kept.model_dump_json().encode(), ())

    def keep_only(self, states: Sequence[KeptState]) -> None:
        """Removes all states but these, including any that a crash has left half-written."""
        names = {str(state.version) for state in states}
        for folder in self.folder.glob("*/"):
            if folder.name.isdecimal() and folder.name not in names:
                with disk_access(folder):
                    (folder / _DESCRIPTION).unlink(missing_ok=True)
                    shutil.rmtree(folder)

    def verify(self, kept: KeptState) -> None:
        """Raises StoreError unless every fragment can be read."""
        for fragment in range(len(kept.targets)):
            self._read(kept, fragment)

    def anchors(self, kept: KeptState) -> list[Vector]:
        """Returns the merged weights of each fragment. Raises StoreError."""
        return [self._read(kept, fragment).anchor for fragment in range(len(kept.targets))]

    def page(
        self, fragment: int, target: Target
    ) -> tuple[tuple[Record, ...], tuple[SnapshotInfo, ...]] | None:
        """Returns the records and the snapshot of a rollback's target, as a donor would."""
        for kept in self.listed():
            if kept.targets[fragment] == target:
                with logging_store_errors():
                    entry = self._entry(kept, fragment)
                    records = tuple(map(unpack_record, msgpack.unpackb(entry.record)))
                    return records, (SnapshotInfo(entry.version, entry.digest),)
        return None

    def read_state(self, fragment: int, _version: int, digest: str) -> FragmentState | None:
        """Returns the kept state of a fragment with this digest, or None if missing or damaged."""
        with logging_store_errors():
            kept = self._holder(fragment, digest)
            return self._read(kept, fragment) if kept else None
        return None

    def state_part(self, fragment: int, digest: str) -> FilePart | None:
        """Returns where a packed state lies in its file, or None.

        The receiver checks the digest.
        """
        with logging_store_errors():
            kept = self._holder(fragment, digest)
            if kept:
                entry = self._entry(kept, fragment)
                return FilePart(entry.path, entry.body_offset, entry.body_bytes)
        return None

    def _holder(self, fragment: int, digest: str) -> KeptState | None:
        """Returns the kept model in which this fragment has this digest, if there is one."""
        return next((kept for kept in self.listed() if kept.digests[fragment] == digest), None)

    def _read(self, kept: KeptState, fragment: int) -> FragmentState:
        entry = self._entry(kept, fragment)
        body = read_large_body(entry, self._scratch) or b""
        try:
            return unpack_state(body, fragment, num_packed_values(body), kept.digests[fragment])
        except P2PDilocoError as error:
            raise StoreError(f"{entry.path} is damaged: {error}") from error

    def _entry(self, kept: KeptState, fragment: int) -> Entry:
        return read_head(self._path(kept, fragment), fragment, kept.targets[fragment].version)

    def _path(self, kept: KeptState, fragment: int) -> Path:
        return self.folder / str(kept.version) / f"{fragment:04d}.snapshot"
