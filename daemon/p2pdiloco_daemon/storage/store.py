"""The on-disk store: per fragment, a log of merges and periodic snapshots.

    DIR/lock                           the daemon that owns the directory (flock; holds its pid)
    DIR/NAME.json                      small node state, such as the ledger
    DIR/fragments/P/VERSION.snapshot   a packed state and the merge record that made it
    DIR/fragments/P/VERSION.merge      a merge payload and its record
    DIR/fragments/P/records            the newest records whose merges are gone
    DIR/fragments/P/VERSION.part, VERSION.chunks   a state that is arriving, see `partial_downloads`
    DIR/fragments/P/average            the average of recent anchors, see `average_files`
    DIR/fragments/unsaved              memory may be ahead of the disk, see `save_request`
    DIR/fragments/audit                what auditors may fetch, see `audit_files`
    DIR/fragments/fallback             the log before a trial or change of lineage, see `fallback`

A restart and a join both take the newest readable snapshot, and apply the merges after it. Writes
are atomic. A damaged file fails its digests and is skipped with a warning, because an older
snapshot and a longer replay give the same state.

Each fragment keeps 2 snapshots, and the merges since the oldest of them. A robust run, which may
revert a false merge, keeps up to 3. Sparse merges take up to the size of two states. On top of that
come the versions that a peer is downloading, and those that lead to the last merge that two members
have signed. `lineage_log.py` decides when each file is written.

All calls block, so the shell makes them in a thread. Merge records are opaque bytes here.
"""

import json
import re
import shutil
import struct
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import BinaryIO, Self

from p2pdiloco.errors import P2PDilocoError, StoreError
from p2pdiloco.optim.fragment_state import (
    FragmentState,
    num_packed_values,
    payload_digest,
    state_parts,
    unpack_state,
)
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT
from p2pdiloco_bootstrap.libp2p.transport.serving import FilePart
from p2pdiloco_daemon.storage.files import (
    Entry,
    disk_access,
    lock_directory,
    logging_store_errors,
    pack_head,
    read_body,
    read_head,
    read_large_body,
    versioned,
    versions_in,
    warn_skipped,
    write_whole,
)
from p2pdiloco_daemon.storage.scratch import Scratch
from p2pdiloco_daemon.storage.write_budget import FILE_BYTES

type Json = dict[str, Json] | list[Json] | str | int | float | bool | None

SNAPSHOT_PERIOD = 4
"""The number of dense merges between two snapshots."""
SNAPSHOTS_KEPT = 2
LEASED_MAX = 2
"""The most old snapshots of a fragment that are kept for leases, beside the newest two."""

FALLBACK = Path("fragments", "fallback")
UNFINISHED_FALLBACK = FALLBACK.with_suffix(".tmp")
"""The name that the fallback's folder has while it is being made or removed."""

_OF_LOG = re.compile(r"\d{10}\.(snapshot|merge)|records")
"""Matches the files of a fragment's log, but not its average or its partial downloads."""
_HALF_WRITTEN = re.compile(r"(\d{10}\.(snapshot|merge)|records|average)\.tmp")

_RECORD_HEAD = struct.Struct("<QI")
"""Precedes each record in the body of the file `records`, with its version and its length."""


@dataclass(frozen=True, slots=True)
class StoredMerge:
    """One merge as it was committed."""

    version: int
    record: bytes
    payload: bytes


@dataclass(frozen=True, slots=True)
class StoredFragment:
    """A fragment as a restart loads it: `merges` apply to `state`, in order and without a gap."""

    state: FragmentState
    record: bytes | None
    """The record of the merge that made `state`; None at genesis."""
    merges: tuple[StoredMerge, ...]
    earlier: tuple[bytes, ...] = ()
    """The records before `record`, one for each version, oldest first. The caller must check that
    they lead to `record`."""


class Store:
    """An open directory, locked against other daemons until `close`."""

    def __init__(
        self,
        directory: Path,
        num_fragments: int,
        *,
        read_only: bool = False,
        is_locked: bool = False,
        has_scratch_files: bool = True,
    ) -> None:
        """Opens the directory, removes half-written files, and restores a fallback if there is one.

        A `read_only` store changes nothing, and works beside a running daemon. `is_locked` says
        that the caller already holds `lock_directory`. With `has_scratch_files`, large buffers are
        backed by files, to save memory. Raises UserError if another daemon has the directory, and
        StoreError if it is not writable.
        """
        self.directory = directory
        self.num_bytes_written = 0
        self.folders = [directory / "fragments" / f"{p:04d}" for p in range(num_fragments)]
        """The folder of each fragment."""
        self._fallbacks = [directory / FALLBACK / f.relative_to(directory) for f in self.folders]
        self.scratch = Scratch(
            directory / "fragments" if has_scratch_files and not read_only else None
        )
        self._lock: BinaryIO | None = None
        if read_only:
            # A reader takes the fallback where there is one, as a restart would.
            pairs = zip(self._fallbacks, self.folders, strict=True)
            self.folders = [kept if kept.exists() else folder for kept, folder in pairs]
            return
        # This is the most snapshots of a fragment. A robust run keeps one more than others.
        kept = SNAPSHOTS_KEPT + 1 + LEASED_MAX
        self._verified: list[deque[str]] = [deque(maxlen=kept) for _ in range(num_fragments)]
        """The digests of the states that were verified most recently."""
        self._verified_merges: deque[str] = deque(maxlen=kept * num_fragments)
        self._lock = None if is_locked else lock_directory(directory)
        try:
            self._prepare_folders()
        except StoreError:
            self.close()
            raise

    def _prepare_folders(self) -> None:
        self.end_fallback(restored=range(len(self.folders)))
        with disk_access(self.directory):
            for folder in self.folders:
                folder.mkdir(parents=True, exist_ok=True)
                for path in folder.iterdir():
                    if _HALF_WRITTEN.fullmatch(path.name):
                        path.unlink()

    def close(self) -> None:
        """Releases the directory's lock."""
        if self._lock:
            self._lock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def save_snapshot(
        self,
        state: FragmentState,
        record: bytes | None,
        leased: Sequence[int] = (),
        missed: Mapping[int, bytes] = MappingProxyType({}),
        num_merges_kept: int = 0,
        depth: int = 0,
        pinned: range = range(0),
    ) -> None:
        """Saves a state with its record, and then prunes older files.

        `missed` has the records of merges that could not be written, by version. They are saved
        too. The newest snapshots and the merges after them are kept, and so are:

        - the merges after each `leased` version, and the snapshots of the first `LEASED_MAX`;
        - the newest `num_merges_kept` merges, even if no snapshot precedes them;
        - one more snapshot, if the others reach back fewer than `depth` versions;
        - the `pinned` merges, and the snapshot at the start of that range.
        """
        self._write_snapshot(state, record)
        if missed:
            self._save_records(state.fragment, self._records(state.fragment) | dict(missed))
        reach = state.version - depth if depth else None
        self._drop_old(state.fragment, leased, state.version - num_merges_kept, reach, pinned)

    def drop_past(self, fragment: int) -> None:
        """Deletes the snapshots and merges before the newest readable snapshot, but no record."""
        stored = self.load(fragment)
        if stored is None:
            return
        version = stored.state.version
        self._save_records(fragment, self._records(fragment))
        with disk_access(self.folders[fragment]):
            for kind, last in (("snapshot", version - 1), ("merge", version)):
                for each in self._versions(fragment, kind):
                    if each <= last:
                        self._path(fragment, each, kind).unlink()

    def restart_log(
        self,
        state: FragmentState,
        record: bytes | None,
        earlier: Mapping[int, bytes],
        following: Mapping[int, bytes],
        missed: Mapping[int, bytes] = MappingProxyType({}),
        keeps_past: bool = False,
    ) -> None:
        """Restarts the log at this state, after another lineage has won or our state was damaged.

        `earlier` has the records that lead to the state, and `following` those that come next.
        Saved and `missed` records that are older than `earlier` are kept, as are the merges whose
        records are in `following`. With `keeps_past`, so are the snapshots and merges that led to
        this state. A crash leaves either the old log or this state.
        """
        p = state.fragment
        known = self._records(p) | dict(missed)
        older = {v: r for v, r in known.items() if v < min(earlier, default=0)}
        self._save_records(p, older | dict(earlier))
        kept = self._entry(p, state.version, "snapshot")
        if kept is None or kept.digest != state.digest or kept.record != (record or b""):
            self._write_snapshot(state, record)
        # Version 0 has no record, so its file holds an empty one.
        past = {0: b"", **earlier, state.version: record or b""} if keeps_past else {}
        with disk_access(self.folders[p]):
            for version in reversed(self._versions(p, "snapshot")):
                if version != state.version and not self._has(p, version, "snapshot", past):
                    self._path(p, version, "snapshot").unlink()
            wanted = {v: r for v, r in following.items() if v > state.version} | past
            for version in self._versions(p, "merge"):
                if not self._has(p, version, "merge", wanted):
                    self._path(p, version, "merge").unlink()

    def link_log(self, fragment: int, records: Mapping[int, bytes], other: Store) -> None:
        """Hard-links the snapshots and merges of these records into `other`, if that is
        supported."""
        p = fragment
        wanted = {0: b"", **records}  # The file of version 0 holds an empty record.
        paths = [
            self._path(p, version, kind)
            for kind in ("snapshot", "merge")
            for version in self._versions(p, kind)
            if self._has(p, version, kind, wanted)
        ]
        with suppress(OSError):  # The caller checks which files were linked.
            for path in (*paths, self.folders[p] / "records"):
                (other.folders[p] / path.name).hardlink_to(path)

    def leads_to(self, fragment: int, version: int) -> bool:
        """Returns whether the newest snapshot and the merges after it reach that version."""
        snapshots = self._versions(fragment, "snapshot")
        merges = self._versions(fragment, "merge")
        return bool(snapshots) and set(range(snapshots[-1] + 1, version + 1)) <= set(merges)

    def end_fallback(self, restored: Iterable[int]) -> None:
        """Restores the logs of the fragments in `restored` from the fallback, and removes the
        fallback.

        This needs no free space, and can be repeated after a crash.
        """
        folder = self.directory / FALLBACK
        unfinished = self.directory / UNFINISHED_FALLBACK
        shutil.rmtree(unfinished, ignore_errors=True)
        with disk_access(folder):
            for p in restored:
                _replace_log(self.folders[p], self._fallbacks[p])
            if folder.exists():
                folder.rename(unfinished)
        shutil.rmtree(unfinished, ignore_errors=True)

    def _has(self, fragment: int, version: int, kind: str, records: Mapping[int, bytes]) -> bool:
        """Returns whether the file of this version exists, and holds the record that `records`
        has."""
        entry = self._entry(fragment, version, kind) if version in records else None
        return entry is not None and entry.record == records[version]

    def _write_snapshot(self, state: FragmentState, record: bytes | None) -> None:
        path = self._path(state.fragment, state.version, "snapshot")
        parts = state_parts(state)
        head = pack_head(state.fragment, state.version, record or b"", parts, state.digest)
        self._write(path, head, parts)

    def _write(self, path: Path, head: bytes, body: Sequence[Buffer]) -> None:
        write_whole(path, head, body)
        self.num_bytes_written += FILE_BYTES + sum(map(len, (head, *body)))

    def save_merge(self, fragment: int, version: int, payload: Buffer, record: bytes) -> None:
        path = self._path(fragment, version, "merge")
        head = pack_head(fragment, version, record, [payload], payload_digest(payload))
        self._write(path, head, [payload])

    def wants_snapshot(self, fragment: int, version: int, every: int | None = None) -> bool:
        """Returns whether a snapshot is due at this version.

        One is due at each multiple of `every`, so that all nodes offer the same versions. One is
        also due if the newest snapshot is that many versions old, or if a merge after it is
        missing. `every` is `SNAPSHOT_PERIOD` by default.
        """
        every = every or SNAPSHOT_PERIOD
        snapshots = self._versions(fragment, "snapshot")
        if not snapshots or version % every == 0:
            return True
        newest = snapshots[-1]
        since = version - newest
        merges = [v for v in self._versions(fragment, "merge") if newest < v <= version]
        return since >= every or len(merges) < since

    def load(self, fragment: int) -> StoredFragment | None:
        """Returns the newest readable snapshot and the merges after it, or None if there is none.

        Damaged files are logged and skipped. The caller must check the records, and the digests of
        the states that they lead to.
        """
        for version in reversed(self._versions(fragment, "snapshot")):
            entry = self._entry(fragment, version, "snapshot")
            state = self._state(fragment, entry) if entry else None
            if entry and state:
                merges = tuple(self._merges_after(fragment, version))
                earlier = self._records_before(fragment, version)
                return StoredFragment(state, entry.record or None, merges, earlier)
        return None

    def snapshots(self, fragment: int) -> list[SnapshotInfo]:
        """Lists the snapshots with a readable head, newest first."""
        return [
            SnapshotInfo(version, entry.digest)
            for version in reversed(self._versions(fragment, "snapshot"))
            if (entry := self._entry(fragment, version, "snapshot"))
        ]

    def read_state(self, fragment: int, version: int, digest: str) -> FragmentState | None:
        """Returns a saved state, or None if it is missing or damaged."""
        entry = self._entry(fragment, version, "snapshot")
        return self._state(fragment, entry) if entry and entry.digest == digest else None

    def state_part(self, fragment: int, version: int, digest: str) -> FilePart | None:
        """Returns where a packed state lies in its file, or None if it is missing or damaged.

        The state is verified only the first time, because a large one is requested in a thousand
        pieces.
        """
        entry = self._entry(fragment, version, "snapshot")
        if entry is None or entry.digest != digest:
            return None
        if digest not in self._verified[fragment]:
            if self._state(fragment, entry) is None:
                return None
            self._verified[fragment].append(digest)
        return FilePart(entry.path, entry.body_offset, entry.body_bytes)

    def merge_part(self, fragment: int, version: int, digest: str) -> FilePart | None:
        """Returns where a merge payload lies in its file, as `state_part` does for a state."""
        entry = self._entry(fragment, version, "merge")
        if entry is None or entry.digest != digest:
            return None
        if digest not in self._verified_merges:
            if self._payload(entry) is None:
                return None
            self._verified_merges.append(digest)
        return FilePart(entry.path, entry.body_offset, entry.body_bytes)

    def read_merge(self, fragment: int, version: int, digest: str) -> bytes | None:
        """Returns a saved merge payload, or None if it is missing or damaged."""
        entry = self._entry(fragment, version, "merge")
        return self._payload(entry) if entry and entry.digest == digest else None

    # ---------------------------------------------------------------- JSON files

    def save_json(self, name: str, value: Json) -> None:
        # Indentation would need json's slow encoder, and the ledger is saved every few seconds.
        self._write(self._json_path(name), json.dumps(value).encode(), [])

    def load_json(self, name: str) -> Json:
        """Returns the saved value, or None if it is missing or damaged."""
        path = self._json_path(name)
        try:
            with logging_store_errors(), disk_access(path):
                loaded: Json = json.loads(path.read_bytes()) if path.exists() else None
                return loaded
        except (ValueError, RecursionError) as error:
            warn_skipped(path, f"is not JSON ({error})")
        return None

    def _json_path(self, name: str) -> Path:
        assert name.isidentifier(), name
        return self.directory / f"{name}.json"

    def _path(self, fragment: int, version: int, kind: str) -> Path:
        return versioned(self.folders[fragment], version, kind)

    def _versions(self, fragment: int, kind: str) -> list[int]:
        return versions_in(self.folders[fragment], kind)

    def _drop_old(
        self,
        fragment: int,
        leased: Sequence[int],
        kept_after: int,
        reach: int | None,
        pinned: range,
    ) -> None:
        """Prunes a fragment's snapshots and merges by the rules of `save_snapshot`.

        Merges after `kept_after` stay. If the newest snapshots do not reach back to version
        `reach`, one more stays. The records of pruned merges move to the file `records`.
        """
        snapshots = self._versions(fragment, "snapshot")
        older = snapshots[:-SNAPSHOTS_KEPT]
        newest = snapshots[-SNAPSHOTS_KEPT:]
        if reach is not None and newest[0] > reach:
            newest = [*older[-1:], *newest]
        leased_snapshots = [version for version in leased if version in older]
        kept = [*leased_snapshots[:LEASED_MAX], *newest]
        oldest = min([*kept, *leased, kept_after])
        gone = [v for v in self._versions(fragment, "merge") if v <= oldest and v not in pinned]
        if gone:
            # `_records` also reads the merge files, so this saves their records before they go.
            self._save_records(fragment, self._records(fragment))
        with disk_access(self.folders[fragment]):
            for version in snapshots:
                # Of the pinned versions, only the first needs its snapshot.
                if version not in (*kept, *pinned[:1]):
                    self._path(fragment, version, "snapshot").unlink()
            for version in gone:
                self._path(fragment, version, "merge").unlink()

    def _records(self, fragment: int) -> dict[int, bytes]:
        """Returns the records of saved and pruned merges, by version."""
        # The file `records` has no version of its own, and is stored as version 0.
        entry = self._read_entry(self.folders[fragment] / "records", fragment, 0)
        body = entry and read_body(entry)
        records: dict[int, bytes] = {}
        if entry and body and payload_digest(body) == entry.digest:
            offset = 0
            while offset < len(body):
                version, size = _RECORD_HEAD.unpack_from(body, offset)
                offset += _RECORD_HEAD.size + size
                records[version] = body[offset - size : offset]
        for version in self._versions(fragment, "merge"):
            merge = self._entry(fragment, version, "merge")
            if merge:
                records[version] = merge.record
        return records

    def _save_records(self, fragment: int, records: Mapping[int, bytes]) -> None:
        newest = sorted(records.items())[-RECORDS_KEPT:]
        body = b"".join(
            _RECORD_HEAD.pack(version, len(record)) + record for version, record in newest
        )
        head = pack_head(fragment, 0, b"", [body], payload_digest(body))
        self._write(self.folders[fragment] / "records", head, [body])

    def _entry(self, fragment: int, version: int, kind: str) -> Entry | None:
        """Returns a file's head, or None if the file is missing or damaged. Damage is logged."""
        return self._read_entry(self._path(fragment, version, kind), fragment, version)

    def _read_entry(self, path: Path, fragment: int, version: int) -> Entry | None:
        with logging_store_errors():
            return read_head(path, fragment, version) if path.exists() else None
        return None

    def _records_before(self, fragment: int, version: int) -> tuple[bytes, ...]:
        """Returns the records below `version`, back to the first that is missing or damaged."""
        known = self._records(fragment)
        records = list[bytes]()
        while record := known.get(version - len(records) - 1):
            records.append(record)
        return tuple(reversed(records))

    def _merges_after(self, fragment: int, version: int) -> Iterator[StoredMerge]:
        """Yields the merges after `version`, until one is missing or damaged."""
        while entry := self._entry(fragment, version + 1, "merge"):
            payload = self._payload(entry)
            if payload is None:
                return
            version += 1
            yield StoredMerge(version, entry.record, payload)

    def _payload(self, entry: Entry) -> bytes | None:
        payload = read_body(entry)
        if payload is not None and payload_digest(payload) != entry.digest:
            warn_skipped(entry.path, "is damaged: its digest does not match")
            return None
        return payload

    def _state(self, fragment: int, entry: Entry) -> FragmentState | None:
        body = read_large_body(entry, self.scratch)
        if not body:
            return None
        try:
            return unpack_state(body, fragment, num_packed_values(body), entry.digest)
        except P2PDilocoError as error:
            warn_skipped(entry.path, f"is damaged: {error}")
            return None


def _replace_log(folder: Path, kept: Path) -> None:
    """Replaces the log in `folder` by the one in `kept`, if that exists.

    The folder's average and partial downloads are preserved.
    """
    if not kept.exists():
        return
    for path in list(folder.glob("*")):
        if _OF_LOG.fullmatch(path.name):
            path.unlink()
        else:
            path.replace(kept / path.name)
    kept.replace(folder)
