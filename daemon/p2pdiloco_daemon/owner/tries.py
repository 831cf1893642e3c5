"""Gives each version of a spec file its own run, in the directories DIR, DIR.2, DIR.3 and so on.

A signed spec cannot change. Editing the file therefore starts a new run, and undoing the edit leads
back to the old one.
"""

import glob
import os
from contextlib import suppress
from itertools import count
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.recipes.resolve import given_in, settings_of
from p2pdiloco.recipes.sameness import run_changes
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.preflight.signing import SIGNED_SPEC_FILE, read_signed_spec
from p2pdiloco_daemon.owner.preflight.unsigned_keys import with_unsigned_keys
from p2pdiloco_daemon.owner.run_file import (
    bootstrap_peer_directory,
    owner_key_path,
    read_owner,
)
from p2pdiloco_daemon.storage.directories import bootstrap_directory
from p2pdiloco_daemon.storage.files import write_whole

_GIVEN_FILE = "genesis/given-keys.txt"
"""The file that lists the keys that the draft set itself when the run started.

A key that a spec file leaves out takes the signed run's value. Only this list can therefore show
that the owner has removed a key.
"""


def directory_for(draft: RunSpec, owner: Identity, named: Path | None) -> tuple[Path, list[str]]:
    """Returns the bootstrap peer's directory for this draft, and a list of differences.

    `named` is the value of `--dir`. The list is empty if the draft matches a started run, or if the
    first directory is unused. Otherwise the directory is a new numbered one, and the list says how
    the draft differs from the last run that it was compared with.
    """
    first = named or bootstrap_peer_directory(draft.name, owner.public_key)
    changes: list[str] = []
    stem = os.path.abspath(first)
    for directory in filter(_is_signed, [first, *_matching(stem, ".[0-9]*")]):
        changes = changes_to(draft, owner, directory)
        if not changes:
            return directory, []
    if not _is_signed(first):
        return first, []
    numbered = (Path(f"{stem}.{number}") for number in count(2))
    unused = next(path for path in numbered if not _is_signed(path))
    return unused, changes


def note_given_keys(draft: RunSpec, directory: Path) -> None:
    """Records in the run's directory which keys the draft sets itself."""
    write_whole(directory / _GIVEN_FILE, " ".join(given_in(draft)).encode(), ())


def given_keys(directory: Path) -> list[str]:
    """Returns what `note_given_keys` has recorded, or nothing if that cannot be read."""
    with suppress(OSError):
        return (directory / _GIVEN_FILE).read_text().split()
    return []


def owner_of(file: Path, draft: RunSpec, named: Path | None) -> Identity:
    """Returns the owner's key of a spec file, and creates one for a file that was copied.

    A file without a key counts as a copy, unless a started run remembers a key at that path. In
    that case the key is lost, and UserError is raised.
    """
    key = owner_key_path(file)
    if not os.path.lexists(key):
        places = _matching(str(named or bootstrap_directory(draft.name)), "*")
        if not any(_remembers_key(place, key) for place in places):
            Identity.load_or_create(key)
            print(f"{file} had no key, so it is a new run; wrote {key}, keep it to yourself")
    return read_owner(file)


def _remembers_key(directory: Path, key: Path) -> bool:
    """Returns whether a run has started in the directory with the owner's key at this path."""
    signed = read_signed_spec(directory) if _is_signed(directory) else None
    if signed is None:
        return False
    return OwnerFiles(directory, signed).read().key_path == str(key.absolute())


def changes_to(draft: RunSpec, owner: Identity, directory: Path) -> list[str]:
    """Returns how the draft differs from the run in `directory`, or [] if that is unreadable."""
    signed = None
    with suppress(UserError, OSError):  # Damage is reported when the run is opened.
        signed = read_signed_spec(directory)
    if signed is None:
        return []
    if signed.owner != owner.public_key:
        return ["another key owns it"]
    run = with_unsigned_keys(signed.spec, directory)
    # An outdated run's successor takes today's value for each setting that the draft leaves out.
    retuned = settings_of(run).keys() - given_in(draft).keys() if signed.is_outdated else set()
    given = given_keys(directory)
    return run_changes(run, draft, given_earlier=given, is_open=retuned.__contains__)


def _matching(start: str, pattern: str) -> list[Path]:
    """Returns the paths that consist of the literal `start` and a match of the glob `pattern`."""
    return sorted(map(Path, glob.glob(glob.escape(start) + pattern)))


def _is_signed(directory: Path) -> bool:
    return os.path.exists(directory / SIGNED_SPEC_FILE)
