"""Finds the owner's key and the bootstrap peer's directory that belong to a run's TOML file.

A signed spec cannot change, so each version of the file has its own run, in the directories DIR,
DIR.2, DIR.3 and so on. Editing the file starts a new run, and undoing the edit leads back to the
old one.

The invites of a run that was never served stay valid for the draft that mends it. An invite names
the owner's key, the membership, and the node's key and port. The new file therefore gets the
earlier file's key, and its run moves into the earlier one's directory.
"""

import glob
import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from p2pdiloco.errors import UserError
from p2pdiloco.recipes.resolve import given_in, settings_of
from p2pdiloco.recipes.sameness import run_changes
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    ID_CHARS,
    RELAY_INVITE,
    UNSIGNED_FILE,
    OwnerFile,
    OwnerFiles,
    UnsignedFile,
    sources_of,
)
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec, with_unsigned_keys
from p2pdiloco_daemon.storage.directories import bootstrap_directory
from p2pdiloco_daemon.storage.files import disk_access, read_json, write_whole
from p2pdiloco_daemon.storage.layout import SPEC_FILE, is_in_use
from p2pdiloco_daemon.storage.local_runs import OWNER_FILE

_GIVEN_FILE = "genesis/given-keys.txt"
"""The file that lists the keys that the draft set itself when the run started.

A key that a spec file leaves out takes the signed run's value. Only this list can therefore show
that the owner has removed a key.
"""


def owner_key_path(spec_path: Path) -> Path:
    """Returns the path of the owner's key: run.key for run.toml."""
    return spec_path.with_suffix(".key")


def read_owner(spec_path: Path) -> Identity:
    """Loads the owner's key from beside the run's file. Raises UserError if it is missing."""
    path = owner_key_path(spec_path)
    if not path.exists():
        raise UserError(
            f"{path}: the owner's key is missing; restore it, or describe a new run with "
            "`p2pdiloco new` (a run can be started only with the key that owns it). For a copied "
            "file, `p2pdiloco train` makes a key"
        )
    return Identity.load_or_create(path)


def bootstrap_peer_directory(name: str, owner: str) -> Path:
    """Returns the default directory of the run with this name and this owner's public key.

    Many runs are called "run", so the directory is also named after the key. A run that is stored
    under its plain name stays there.
    """
    plain = bootstrap_directory(name)
    with_key = bootstrap_directory(f"{name}-{owner[:ID_CHARS]}")
    stored = read_signed_spec(plain) if plain.is_dir() and not with_key.exists() else None
    return plain if stored and stored.owner == owner else with_key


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


class EarlierInvites(NamedTuple):
    """The invites of an unserved run: the key that has made them, and whom they were made for."""

    owner: Identity
    names: list[str]


def inherit_invites(
    file: Path, draft: RunSpec, invitees: Collection[str], named: Path | None
) -> EarlierInvites | None:
    """Takes the invites of the unserved run that the new spec `file` mends, if there is one.

    An invite lets its holder read the data, so it must not pass to an unrelated run. The earlier
    file must lie beside the new one. If the command names `invitees`, all who were invited before
    must be among them. Otherwise the draft must learn from the same sources. `named` is the value
    of `--dir`.
    """
    for directory, unsigned in _unserved_runs(named):
        stored = read_json(directory / OWNER_FILE, OwnerFile) or OwnerFile()
        key = Path(stored.key_path or "")
        invited = {invite.name for invite in stored.invites} - {RELAY_INVITE}
        is_beside = key.is_file() and key.parent == file.absolute().parent
        is_meant = invited.issubset(invitees) if invitees else unsigned.sources == sources_of(draft)
        if invited and is_beside and is_meant:
            owner = Identity.load_or_create(key)
            if owner.public_key == unsigned.owner:
                # `train` may have refused the run after signing it, as for its deadline.
                with disk_access(directory):
                    (directory / SPEC_FILE).unlink(missing_ok=True)
                return EarlierInvites(owner, sorted(invited))
    return None


def move_unsigned_run(directory: Path, owner: Identity) -> None:
    """Renames the default directory of the owner's unsigned run, if `directory` is unused."""
    for earlier, unsigned in _unserved_runs(None):
        is_draft = unsigned.owner == owner.public_key and not (earlier / SPEC_FILE).exists()
        if is_draft and not directory.exists():
            with disk_access(earlier):
                earlier.rename(directory)


def _remembers_key(directory: Path, key: Path) -> bool:
    """Returns whether a run has started in the directory with the owner's key at this path."""
    signed = read_signed_spec(directory) if _is_signed(directory) else None
    if signed is None:
        return False
    return OwnerFiles(directory, signed).read().key_path == str(key.absolute())


def _matching(start: str, pattern: str) -> list[Path]:
    """Returns the paths that consist of the literal `start` and a match of the glob `pattern`."""
    return sorted(map(Path, glob.glob(glob.escape(start) + pattern)))


def _is_signed(directory: Path) -> bool:
    return os.path.exists(directory / SPEC_FILE)


def _unserved_runs(named: Path | None) -> Iterator[tuple[Path, UnsignedFile]]:
    """Yields the directories whose run was never served and is not starting, the newest first."""
    if named:
        pattern = f"{glob.escape(str(named.absolute()))}*"
    else:
        pattern = f"{glob.escape(str(bootstrap_directory('')))}/*"
    paths = [Path(each) for each in glob.glob(f"{pattern}/{UNSIGNED_FILE}")]
    for path in sorted(paths, key=lambda path: path.stat().st_mtime, reverse=True):
        directory = path.parent.parent
        unsigned = read_json(path, UnsignedFile)
        if unsigned and not is_in_use(directory):
            yield directory, unsigned
