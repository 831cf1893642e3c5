"""Stores the running average of each fragment's anchors, as a checksummed file (see `files.py`).

The file is DIR/fragments/P/average. A large average passes through scratch files, piece by piece.
All calls block.
"""

import hashlib
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from p2pdiloco.optim.averaging import Average, Position
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import pieces
from p2pdiloco_daemon.storage.files import (
    Entry,
    disk_access,
    logging_store_errors,
    pack_head,
    read_head,
    read_large_body,
    warn_skipped,
    write_whole,
)
from p2pdiloco_daemon.storage.scratch import Scratch


@dataclass(frozen=True, slots=True)
class Label:
    """What is stored about an average beside its values."""

    average: Average
    tokens: int
    """The run's merged tokens when the file was written."""


@dataclass(frozen=True, slots=True)
class Averaged:
    """An average's values, with the description of what it covers."""

    average: Average
    values: Vector


_LABEL = TypeAdapter(Label)


class AverageFiles:
    """Reads and writes averages. A damaged file counts as missing, with a warning."""

    def __init__(self, directory: Path, scratch: Scratch) -> None:
        self._directory = directory
        self._scratch = scratch

    def label(self, fragment: int) -> Label | None:
        """Returns the label of the saved average without reading its values, or None."""
        entry = self._entry(fragment)
        return _LABEL.validate_json(entry.record) if entry else None

    def read(self, fragment: int) -> Averaged | None:
        """Returns the saved average, or None if it is missing or damaged."""
        while entry := self._entry(fragment):
            body = read_large_body(entry, self._scratch)
            if body and len(body) == entry.body_bytes:
                values = np.frombuffer(body, np.float32)
                if digest_of(values) == entry.digest:
                    return Averaged(_LABEL.validate_json(entry.record).average, values)
            # Otherwise a running node has just replaced the file, so it is read again.
            if self._entry(fragment) == entry:
                warn_skipped(entry.path, "is damaged: its digest does not match")
                break
        return None

    def write(self, fragment: int, label: Label, values: Vector, digest: str) -> None:
        """Saves an average.

        If the disk fails, it raises StoreError and the earlier average stays.
        """
        body = [values.data.cast("B")]
        head = pack_head(fragment, 0, _LABEL.dump_json(label), body, digest)
        write_whole(self._path(fragment), head, body)

    def remove(self, fragment: int) -> None:
        with disk_access(self._path(fragment)):
            self._path(fragment).unlink(missing_ok=True)

    def _entry(self, fragment: int) -> Entry | None:
        if self._path(fragment).exists():
            with logging_store_errors():
                return read_head(self._path(fragment), fragment, 0)
        return None

    def _path(self, fragment: int) -> Path:
        return self._directory / "fragments" / f"{fragment:04d}" / "average"


def with_newest(
    before: Averaged | None, position: Position, anchor: Vector, scratch: Scratch
) -> Averaged:
    """Returns the average `before`, with the anchor at `position` added.

    If that anchor does not continue the average, it becomes the new average.
    """
    if before is None:
        return Averaged(Average.of(position), anchor)
    average, share = before.average.followed_by(position)
    if share == 0:
        return Averaged(average, before.values)
    if share == 1:
        return Averaged(average, anchor)
    pairs = zip(pieces(before.values), pieces(anchor), strict=True)
    mixed = (old + np.float32(share) * (new - old) for old, new in pairs)
    return Averaged(average, scratch.collect(mixed, anchor.size))


def digest_of(values: Vector) -> str:
    hasher = hashlib.sha256()
    for piece in pieces(values):
        hasher.update(piece.data)
    return hasher.hexdigest()
