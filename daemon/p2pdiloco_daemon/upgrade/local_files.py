"""Rewrites the small JSON files of a directory of release 0.8.0 or earlier in today's form.

Most of those files only lack fields whose defaults suit them, and stay as they are. The conversions
here are for the fields whose absence meant something else than today's default.

Each conversion only adds what is missing, so it may be repeated. The files are read as plain JSON,
and their names are those that the releases have used. A damaged file is left for its reader to
report. All calls block.

Those releases kept no record of a run's inputs. The time of signing is all that tells whether a
file is still the one that the run was built from.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.input_record import (
    RECORD_FILE,
    InputFile,
    Stamp,
    begin_record,
    save_record,
    with_digests,
)
from p2pdiloco_daemon.storage.files import disk_access, write_whole
from p2pdiloco_daemon.storage.layout import SPEC_FILE

_JOIN_FILE = "join.json"
_OPTIONS_FILE = "join-options.json"
_OWNER_FILE = "first-peer/owner.json"
_MEMBERS_FILE = "first-peer/members.json"
_SCORES_FILE = "first-peer/scores.json"
_EXPORTED_FILE = "first-peer/exported.json"

_OTHER_CONTENT = InputFile(stamp=Stamp(num_bytes=0, mtime_ns=0, ctime_ns=0, inode=0))
"""The entry of a file whose content at the signing is lost. No file matches it."""


def upgrade_local_files(directory: Path) -> None:
    """Converts the files of a node or a bootstrap peer. Raises StoreError if the disk fails.

    The caller holds the directory's lock, and reads the peer's saved options only afterwards.
    """
    if (directory / _JOIN_FILE).exists():
        return  # The files of a node have only gained fields with defaults.
    _keep_public_relays_off(directory)
    _keep_names_private(directory)
    _confirm_finished_run(directory)
    _name_precision_of_curve(directory)
    _count_exported_tokens(directory)


def record_inputs(draft: RunSpec, base: Path, directory: Path) -> None:
    """Records the inputs of the run in a bootstrap peer's directory, unless it has a record.

    A file that was modified after the signing is recorded as changed, so this must be called while
    the directory still has the spec that was signed first. `base` is the folder of the draft's
    file. Raises StoreError if the disk fails.
    """
    path = directory / RECORD_FILE
    if path.exists():
        return
    with disk_access(directory):
        signed_at_ns = (directory / SPEC_FILE).stat().st_mtime_ns
        path.parent.mkdir(exist_ok=True)
    resolved = with_defaults(draft)
    record = with_digests(begin_record(resolved, base), resolved, copies=(), pictures=(), base=base)
    modified = {
        name: _OTHER_CONTENT
        for name, file in record.files.items()
        if file.stamp and file.stamp.mtime_ns > signed_at_ns
    }
    save_record(record.model_copy(update={"files": record.files | modified}), directory)


def _keep_public_relays_off(directory: Path) -> None:
    """Saves `--meet-at none` for a run that began before there were tunnels.

    Its members have not agreed to a third party. A choice that the owner has made since then stays.
    """
    owner = _read_object(directory / _OWNER_FILE)
    if owner.get("began_with_tunnels") or owner.get("relays"):
        return
    path = directory / _OPTIONS_FILE
    words = _read(path) if path.exists() else []
    if isinstance(words, list) and not any(str(word).startswith("--meet-at") for word in words):
        _write(path, [*words, "--meet-at=none"])


def _keep_names_private(directory: Path) -> None:
    """Keeps names out of the invites, since up to 0.6.0 owners were told that nobody sees them."""
    _add_field(directory / _OWNER_FILE, "shares_names", False)


def _confirm_finished_run(directory: Path) -> None:
    """Counts the model of a finished run as final. Up to 0.3.0, no member had to confirm it."""
    path = directory / _MEMBERS_FILE
    _add_field(path, "is_confirmed", _read_object(path).get("is_finished", False))


def _name_precision_of_curve(directory: Path) -> None:
    """Records float32 for a curve without a precision, as its release evaluated in no other."""
    path = directory / _SCORES_FILE
    if _read_object(path).get("curve"):
        _add_field(path, "precisions", ["float32"])


def _count_exported_tokens(directory: Path) -> None:
    """Gives the export's note the run's tokens, which it lacked up to 0.4.0."""
    tokens = _read_object(directory / _MEMBERS_FILE).get("tokens_merged", 0)
    _add_field(directory / _EXPORTED_FILE, "tokens", tokens)


def _add_field(path: Path, name: str, value: object) -> None:
    """Sets a field that is missing or null. A missing or damaged file stays as it is."""
    content = _read(path)
    if isinstance(content, dict) and content.get(name) is None:
        _write(path, content | {name: value})


def _read_object(path: Path) -> dict[str, Any]:
    content = _read(path)
    return content if isinstance(content, dict) else {}


def _read(path: Path) -> Any:
    """Returns the file's JSON, or None if it is missing or damaged. Raises StoreError."""
    with disk_access(path), suppress(FileNotFoundError, ValueError, RecursionError):
        return json.loads(path.read_bytes())
    return None


def _write(path: Path, content: object) -> None:
    write_whole(path, json.dumps(content).encode(), ())
