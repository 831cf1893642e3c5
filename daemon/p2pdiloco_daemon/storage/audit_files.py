"""Keeps the payloads that other members need to audit a merge, by their digest.

    DIR/fragments/audit/recent/DIGEST          a contribution that this node has made or merged
    DIR/fragments/audit/proofs/RECORD/DIGEST   the payload and the inputs of a false merge

Recent payloads stay in memory, unless the node is short of it. Their files are then not synced, and
are removed at the next start. Proofs stay until they are dropped. All calls block.
"""

import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.optim.fragment_state import payload_digest
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH
from p2pdiloco_daemon.storage.files import disk_access, read_small, warn_skipped, write_whole

BATCHES_MAX = 3 * REVERT_DEPTH
"""The most batches that are kept of one fragment. Each version that can still be reverted has up to
three: our contribution, our group's, and the inputs of our merge. A round that is reopened many
times pushes older batches out."""
RECENT_BYTES_MAX = 2 << 30
"""The most bytes of recent payloads. The oldest batch is dropped first, and the newest never is."""


@dataclass(frozen=True, slots=True, eq=False)
class _Batch:
    """The payloads that one call of `keep` has added. `sizes` has their lengths by digest."""

    fragment: int
    version: int
    sizes: Mapping[str, int]


class AuditFiles:
    """Stores recent payloads and proofs under `folder`, or with `in_memory` only the proofs."""

    def __init__(self, folder: Path, in_memory: bool = False) -> None:
        self._in_memory = in_memory
        self._payloads_in_memory: dict[str, Buffer] = {}
        self._recent = folder / "recent"
        self._proofs = folder / "proofs"
        self._batches: list[_Batch] = []
        self._verified: set[Path] = set()

    def clean(self, proofs: Collection[str]) -> None:
        """Removes what an earlier process has left, except the proofs of the records in
        `proofs`."""
        with disk_access(self._recent):
            _remove(self._recent)
        for folder in self._proofs.glob("*"):
            if folder.name not in proofs:
                self.drop_proof(folder.name)

    def keep(self, fragment: int, version: int, payloads: Mapping[str, Buffer]) -> None:
        """Adds contributions to a version, given by their digests, and drops those that are too
        old."""
        sizes = {digest: len(payload) for digest, payload in payloads.items()}
        with disk_access(self._recent):
            self._make_room(fragment, version, sum(sizes.values()))
            self._batches.append(_Batch(fragment, version, sizes))
            if self._in_memory:
                self._payloads_in_memory.update(payloads)
                return
            self._recent.mkdir(parents=True, exist_ok=True)
            for digest, payload in payloads.items():
                _write_once(self._recent / digest, payload)

    def keep_proof(self, record_digest: str, payloads: Mapping[str, Buffer]) -> None:
        """Saves the payloads that prove a merge record false. Raises StoreError."""
        folder = self._proofs / record_digest
        with disk_access(folder):
            folder.mkdir(parents=True, exist_ok=True)
        for digest, payload in payloads.items():
            write_whole(folder / digest, b"", [payload])

    def drop_proof(self, record_digest: str) -> None:
        folder = self._proofs / record_digest
        self._verified = {path for path in self._verified if path.parent != folder}
        with disk_access(folder):
            _remove(folder)

    def find(self, digest: str) -> Path | Buffer | None:
        """Returns a payload, or the path of its file, or None.

        A proof's file may be old, so it is verified before it is first served.
        """
        if digest in self._payloads_in_memory:
            return self._payloads_in_memory[digest]
        recent = self._recent / digest
        if recent.is_file():
            return recent
        for path in self._proofs.glob(f"*/{digest}"):
            if path in self._verified or _read(path) is not None:
                self._verified.add(path)
                return path
        return None

    def read(self, digest: str) -> Buffer | None:
        """Returns the bytes of a payload, or None if it is missing or damaged."""
        found = self.find(digest)
        return _read(found) if isinstance(found, Path) else found

    def _make_room(self, fragment: int, version: int, num_bytes: int) -> None:
        """Drops old batches, so that a new one of `num_bytes` stays within both limits."""
        own = [b for b in self._batches if b.fragment == fragment]
        revertible = [b for b in own if b.version > version - REVERT_DEPTH]
        young = revertible[-(BATCHES_MAX - 1) :]  # One place is left for the new batch.
        kept = [b for b in self._batches if b.fragment != fragment or b in young]
        num_bytes += sum(sum(batch.sizes.values()) for batch in kept)
        while kept and num_bytes > RECENT_BYTES_MAX:
            num_bytes -= sum(kept.pop(0).sizes.values())
        for digest in _digests(self._batches) - _digests(kept):
            if self._payloads_in_memory.pop(digest, None) is None:
                (self._recent / digest).unlink(missing_ok=True)
        self._batches = kept


def _digests(batches: Collection[_Batch]) -> set[str]:
    return {digest for batch in batches for digest in batch.sizes}


def _write_once(path: Path, payload: Buffer) -> None:
    """Writes a file unless it exists. An existing file may be in the middle of being sent."""
    if not path.exists():
        try:
            path.write_bytes(payload)
        except OSError:
            path.unlink(missing_ok=True)
            raise


def _read(path: Path) -> bytes | None:
    """Returns a file's content, or None with a warning unless its digest equals its name."""
    payload = read_small(path)
    if payload is not None and payload_digest(payload) != path.name:
        warn_skipped(path, "is damaged: its digest does not match")
        return None
    return payload


def _remove(folder: Path) -> None:
    if folder.exists():
        shutil.rmtree(folder)
