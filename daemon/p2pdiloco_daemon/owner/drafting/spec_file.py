"""Writes a draft to a spec file, with the owner's key beside it.

A comment in the file records which keys were set by command-line options.
"""

from collections.abc import Collection
from contextlib import ExitStack
from errno import EDQUOT, ENOSPC
from pathlib import Path

import tomlkit

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.recipes.draft_text import draft_text
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.run_file import owner_key_path
from p2pdiloco_daemon.storage.files import disk_access, write_whole

_SET_BY_OPTIONS = "# Set by options: "
"""The start of the comment line that lists the keys that were set by options.

With this list, `train` can distinguish an option that is no longer given from an edit of the file.
"""


def write_draft(
    path: Path,
    draft: RunSpec,
    options: Collection[str] = (),
    *,
    all_keys: bool = False,
    owner: Identity | None = None,
) -> None:
    """Writes the spec file and the owner's key. `options` lists the keys that options have set.

    The key is new, unless `owner` is given. Neither file is overwritten, and neither is left behind
    if writing fails. Raises StoreError if the disk is full, and UserError for other failures.
    """
    if not path.name:
        raise UserError(f"{path} is a directory; name a file, for example {path / 'run.toml'}")
    if path.suffix == ".key":
        raise UserError(f"{path}: .key is the ending of the owner's key; name the spec run.toml")
    text = draft_text(draft, all_keys=all_keys)
    if options:
        text = text.replace("\n\n", f"\n{_SET_BY_OPTIONS}{' '.join(options)}\n\n", 1)
    try:
        for existing in (path, owner_key_path(path)):
            if existing.exists():
                raise UserError(
                    f"{existing} exists already and is not overwritten; name another file"
                )
        path.parent.mkdir(parents=True, exist_ok=True)
        with ExitStack() as undo:
            path.touch(exist_ok=False)
            undo.callback(path.unlink)
            path.write_text(text, encoding="utf-8")
            (owner or Identity.generate()).save(owner_key_path(path))
            undo.pop_all()
    except (OSError, UserError) as error:
        cause = error.__cause__ or error
        if isinstance(cause, OSError) and cause.errno in (ENOSPC, EDQUOT):
            raise StoreError(f"{path}: cannot be written: {cause.strerror}; make room") from cause
        if isinstance(error, UserError):
            raise
        raise UserError(
            f"{path}: cannot be written: {error.strerror}; name another file"
        ) from error


def set_sequence_length(path: Path, length: int) -> None:
    """Changes `data.sequence_length` in a spec file, and keeps all else. Raises StoreError."""
    with disk_access(path):
        document = tomlkit.parse(path.read_text(encoding="utf-8-sig"))
    document.setdefault("data", tomlkit.table())["sequence_length"] = length
    write_whole(path.resolve(), document.as_string().encode(), ())


def keys_set_by_options(path: Path) -> list[str]:
    """Returns the keys that `write_draft` has recorded in the file as set by options."""
    text = path.read_text(encoding="utf-8", errors="replace")
    _, _, after_marker = text.partition(_SET_BY_OPTIONS)
    keys, _, _ = after_marker.partition("\n")
    return keys.split()
