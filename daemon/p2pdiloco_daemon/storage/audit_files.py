"""The payloads that this node serves to auditors, stored by digest.

    DIR/fragments/audit/recent/DIGEST          a contribution that this node has made or merged
    DIR/fragments/audit/proofs/RECORD/DIGEST   the payload and the inputs of a false merge

Recent payloads are files only where memory is short. Those are not synced, and are removed at the
next start. Proofs stay until they are dropped. All calls block.
"""

import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.optim.fragment_state import payload_digest
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.protocol.lineage import ROLLBACK_MAX
from p2pdiloco_daemon.storage.files import disk_access, read_small, warn_skipped, write_whole

BATCHES_MAX = 3 * ROLLBACK_MAX
"""Per fragment: for each version that can still be undone, our contribution, our group's and the
inputs of our merge. Rounds that are reopened again and again push older ones out."""
RECENT_BYTES_MAX = 2 << 30
"""The most bytes of recent payloads. The oldest are dropped first, and the newest never."""


@dataclass(frozen=True, slots=True, eq=False)
class _Batch:
    fragment: int
    version: int
    sizes: Mapping[str, int]


class AuditFiles:
    def __init__(self, folder: Path, in_memory: bool = False) -> None:
        self._in_memory = in_memory
        self._held: dict[str, Buffer] = {}
        self._recent, self._proofs = folder / "recent", folder / "proofs"
        self._batches: list[_Batch] = []
        self._verified: set[Path] = set()

    def clean(self, proofs: Collection[str]) -> None:
        """Removes what an earlier process left, except the proofs of these record digests."""
        with disk_access(self._recent):
            _remove(self._recent)
        for folder in self._proofs.glob("*"):
            if folder.name not in proofs:
                self.drop_proof(folder.name)

    def keep(self, fragment: int, version: int, payloads: Mapping[str, Buffer]) -> None:
        """Adds contributions to that version, by digest, and removes those that are too old."""
        sizes = {digest: len(payload) for digest, payload in payloads.items()}
        with disk_access(self._recent):
            self._make_room(fragment, version, sum(sizes.values()))
            self._batches.append(_Batch(fragment, version, sizes))
            if self._in_memory:
                self._held.update(payloads)
                return
            self._recent.mkdir(parents=True, exist_ok=True)
            for digest, payload in payloads.items():
                _write_once(self._recent / digest, payload)

    def keep_proof(self, record_digest: str, payloads: Mapping[str, Buffer]) -> None:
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
        """Returns a payload or its path. A proof may be old, so it is verified before it is first
        served."""
        if digest in self._held:
            return self._held[digest]
        if (recent := self._recent / digest).is_file():
            return recent
        for path in self._proofs.glob(f"*/{digest}"):
            if path in self._verified or _read(path) is not None:
                self._verified.add(path)
                return path
        return None

    def read(self, digest: str) -> Buffer | None:
        found = self.find(digest)
        return _read(found) if isinstance(found, Path) else found

    def _make_room(self, fragment: int, version: int, num_bytes: int) -> None:
        own = [b for b in self._batches if b.fragment == fragment]
        young = [b for b in own if b.version > version - ROLLBACK_MAX][1 - BATCHES_MAX :]
        kept = [b for b in self._batches if b.fragment != fragment or b in young]
        num_bytes += sum(sum(batch.sizes.values()) for batch in kept)
        while kept and num_bytes > RECENT_BYTES_MAX:
            num_bytes -= sum(kept.pop(0).sizes.values())
        for digest in _digests(self._batches) - _digests(kept):
            if self._held.pop(digest, None) is None:
                (self._recent / digest).unlink(missing_ok=True)
        self._batches = kept


def _digests(batches: Collection[_Batch]) -> set[str]:
    return {digest for batch in batches for digest in batch.sizes}


def _write_once(path: Path, payload: Buffer) -> None:
    """Writes a file unless it exists: an existing one may be on its way to an auditor."""
    if not path.exists():
        try:
            path.write_bytes(payload)
        except OSError:
            path.unlink(missing_ok=True)
            raise


def _read(path: Path) -> bytes | None:
    payload = read_small(path)
    if payload is not None and payload_digest(payload) != path.name:
        warn_skipped(path, "is damaged: its digest does not match")
        return None
    return payload


def _remove(folder: Path) -> None:
    if folder.exists():
        shutil.rmtree(folder)
