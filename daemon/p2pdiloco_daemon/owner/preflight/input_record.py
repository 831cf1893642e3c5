"""Records the content of the files that a run was built from, so that a change is noticed.

The record stays in the bootstrap peer's directory. Each file has a digest, and a stamp from the
file system. Only a file whose stamp differs is read again, so a comparison usually takes no time.
"""

import hashlib
import json
import os
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel

from p2pdiloco.data.paths import locate, shown
from p2pdiloco.spec import RunFile, RunSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.owner.preflight.input_files import (
    hub_files,
    model_files,
    training_files,
    validation_files,
)
from p2pdiloco_daemon.storage.files import logging_store_errors, warn_skipped, write_whole
from p2pdiloco_daemon.system.terminal import say

RECORD_FILE = "genesis/inputs.json"

QUICK_BYTES = 1 << 30
"""This much is hashed in a few seconds. Before more is hashed, the user is told."""
BYTES_PER_TOKEN_MAX = 16
"""With `data.max_tokens`, at most this much of the data is hashed for each token, or else
`QUICK_BYTES`. The run reads only the start of its data, which may be of any size."""


class Stamp(NamedTuple):
    """What the file system says of a file. No program can write to a file and keep its ctime."""

    num_bytes: int
    mtime_ns: int
    ctime_ns: int
    inode: int


class InputFile(BaseModel, frozen=True):
    stamp: Stamp | None
    """It is None for a place at which a row's picture was missing."""
    sha256: str | None = None
    """Without a digest, a file counts as changed as soon as its stamp differs."""


class InputRecord(BaseModel, frozen=True):
    """The inputs of a run. A path within the spec file's folder is relative to that folder."""

    files: dict[str, InputFile]
    pictures: dict[str, InputFile] = {}
    """The files that rows name, which no listing of the data need include."""
    hub: dict[str, dict[str, str]]


def begin_record(draft: RunSpec, base: Path) -> InputRecord:
    """Stamps the inputs before the run is built, so that an edit during the build is a change."""
    paths = _listed(draft, base, known={})
    return InputRecord(
        files={name: InputFile(stamp=_stamp(base / name)) for name in paths},
        hub=hub_files(draft, base),
    )


def subject_of(draft: RunSpec, base: Path) -> str:
    """Returns a digest of all that the draft's members would get of the owner's data and model.

    Tries that differ only in how they train have the same one. No file is read in full, so one
    that was merely touched counts as other data.
    """
    stamps = {name: _stamp(base / name) for name in _listed(draft, base, known={})}
    data = draft.data.model_dump(mode="json", exclude={"sequence_length"})
    start = draft.adapter.start if draft.adapter else None
    prompts = draft.rl.prompts if draft.rl else None
    subject = [str(base), stamps, data, draft.model.checkpoint, start, prompts]
    return hashlib.sha256(json.dumps(subject).encode()).hexdigest()


def with_digests(
    begun: InputRecord,
    draft: RunSpec,
    copies: Iterable[RunFile],
    pictures: Iterable[str],
    base: Path,
) -> InputRecord:
    """Completes the record with the digests, and with the `pictures` that rows have named.

    `copies` are the manifest's entries for an adapter's base, which need not be hashed again.
    """
    digests: dict[str, str | None] = {}
    checkpoint = locate(draft.model.checkpoint or "", base)
    if checkpoint:
        for file in copies:
            digests[_name(checkpoint / file.name.removeprefix("base/"), base)] = file.sha256
    models = {_name(path, base) for path in model_files(draft, base)}
    max_tokens = draft.data.max_tokens
    budget_bytes = max(QUICK_BYTES, BYTES_PER_TOKEN_MAX * max_tokens) if max_tokens else inf

    def with_digest(name: str, stamp: Stamp | None) -> InputFile:
        nonlocal budget_bytes
        if stamp and name not in models:
            budget_bytes -= stamp.num_bytes
        if stamp is None or (budget_bytes < 0 and name not in models):
            return InputFile(stamp=stamp)
        digest = digests.get(name) or _digest(base / name)
        return InputFile(stamp=stamp, sha256=digest if _stamp(base / name) == stamp else None)

    files = {name: with_digest(name, file.stamp) for name, file in begun.files.items()}
    names = sorted({_name(Path(path), base) for path in pictures} - files.keys())
    named = {name: with_digest(name, _stamp(base / name)) for name in names}
    return begun.model_copy(update={"files": files, "pictures": named})


def save_record(record: InputRecord, directory: Path) -> None:
    """Writes the record with `json`, which unlike pydantic keeps a name that is not UTF-8."""
    write_whole(directory / RECORD_FILE, json.dumps(record.model_dump()).encode(), ())


def changed_input(draft: RunSpec, base: Path, directory: Path, *, asks_hub: bool) -> str | None:
    """Returns a clause such as "chats.jsonl has changed", or None if the run has these inputs.

    `directory` holds the draft's signed run. A repository on the hub counts as unchanged if it is
    not asked, or does not answer. Without a readable record, no change is known.
    """
    path = directory / RECORD_FILE
    try:
        record = InputRecord.model_validate(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        warn_skipped(path, "is damaged, so a change of the run's data would go unnoticed")
        return None
    names = _listed(draft, base, known=record.files)
    recorded = record.files | record.pictures
    stamps = {name: _stamp(base / name) for name in (*names, *record.pictures)}
    change = _changed_name(recorded, stamps, base) or _changed_content(recorded, stamps, base)
    if change:
        return change
    restamped = record.model_copy(
        update={
            "files": _with_stamps(record.files, stamps),
            "pictures": _with_stamps(record.pictures, stamps),
        }
    )
    if restamped != record:  # The files that were touched or copied need not be read again.
        with logging_store_errors():
            save_record(restamped, directory)
    return _changed_on_hub(draft, base, record) if asks_hub and record.hub else None


def _changed_name(
    recorded: Mapping[str, InputFile], stamps: Mapping[str, Stamp | None], base: Path
) -> str | None:
    """Describes the first file that is new, or that the run would not read any more."""
    for name, stamp in stamps.items():
        if stamp and not (name in recorded and recorded[name].stamp):
            return f"{_shown(name, base)} has been added"
    for name, file in recorded.items():
        if file.stamp and not stamps.get(name):
            return (
                f"{_shown(name, base)} has been {'excluded' if _stamp(base / name) else 'removed'}"
            )
    return None


def _changed_content(
    recorded: Mapping[str, InputFile], stamps: Mapping[str, Stamp | None], base: Path
) -> str | None:
    """Describes the first file whose content differs. Sizes and small files are compared first."""
    sizes = {
        name: stamp.num_bytes
        for name, stamp in stamps.items()
        if stamp and stamp != recorded[name].stamp
    }
    for name, num_bytes in sizes.items():
        file = recorded[name]
        if not (file.sha256 and file.stamp and file.stamp.num_bytes == num_bytes):
            return f"{_shown(name, base)} has changed"
    if sum(sizes.values()) > QUICK_BYTES:
        say("comparing the model and the data with those of the run ...", file=sys.stderr)
    for name in sorted(sizes, key=sizes.__getitem__):
        if _digest(base / name) != recorded[name].sha256:
            return f"{_shown(name, base)} has changed"
    return None


def _changed_on_hub(draft: RunSpec, base: Path, record: InputRecord) -> str | None:
    for repository, ids in hub_files(draft, base).items():
        differences = ids.items() ^ record.hub.get(repository, ids).items()
        if differences:
            name, _ = min(differences)
            return f"{shown(name)} of {repository} has changed on the hub"
    return None


def _listed(draft: RunSpec, base: Path, known: Mapping[str, InputFile]) -> list[str]:
    """Returns the names of the draft's inputs. `known` files were found to hold data before."""

    def is_known(path: Path) -> bool:
        return _name(path, base) in known

    paths = [
        *validation_files(draft, base, is_known),
        *training_files(draft, base, is_known),
        *model_files(draft, base),
    ]
    return list(dict.fromkeys(_name(path, base) for path in paths))


def _with_stamps(
    files: Mapping[str, InputFile], stamps: Mapping[str, Stamp | None]
) -> dict[str, InputFile]:
    return {name: InputFile(stamp=stamps.get(name), sha256=f.sha256) for name, f in files.items()}


def _name(path: Path, base: Path) -> str:
    """Returns a file's name in the record, which stays the same if `base` is moved."""
    return str(path.absolute()).removeprefix(f"{base.absolute()}/")


def _shown(name: str, base: Path) -> str:
    return shown(_name(base / name, Path()))


def _stamp(path: Path) -> Stamp | None:
    with suppress(OSError, ValueError):  # A row may give any text as the path of its picture.
        status = os.stat(path)
        return Stamp(status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino)
    return None


def _digest(path: Path) -> str | None:
    with suppress(OSError):
        return sha256_of(path) if path.is_file() else None
    return None
