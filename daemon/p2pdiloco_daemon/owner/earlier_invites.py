"""Keeps the invites of a draft that was never signed valid for the draft that mends it.

An invite names the owner's key, the membership, and the node's key and port. The new spec file
therefore gets the earlier file's key, and its run moves into the earlier one's directory.
"""

import glob
import re
from collections.abc import Collection, Iterator
from pathlib import Path

from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import RELAY_INVITE, OwnerFile
from p2pdiloco_daemon.owner.bootstrap_peer.files.unsigned_run import UNSIGNED_FILE, UnsignedFile
from p2pdiloco_daemon.storage.directories import bootstrap_directory
from p2pdiloco_daemon.storage.files import disk_access, read_json
from p2pdiloco_daemon.storage.lock_probe import SPEC_FILE, is_in_use
from p2pdiloco_daemon.storage.run_names import OWNER_FILE


def key_to_inherit(file: Path, invitees: Collection[str], named: Path | None) -> Path | None:
    """Returns the key file of the unsigned run that the new spec file mends, if there is one.

    An invite lets its holder read the data, so it must not pass to an unrelated run. The earlier
    file must lie beside the new one, and have failed its check or have the same name up to its
    number. If the command names `invitees`, all who were invited before must be among them.
    `named` is the value of `--dir`.
    """
    for directory, unsigned in _unsigned_runs(named):
        stored = read_json(directory / OWNER_FILE, OwnerFile) or OwnerFile()
        key = Path(stored.key_path or "")
        invited = {invite.name for invite in stored.invites} - {RELAY_INVITE}
        is_beside = key.is_file() and key.parent == file.absolute().parent
        is_mended = unsigned.has_failed or _series_of(key) == _series_of(file)
        are_invited_again = not invitees or invited.issubset(invitees)
        if not (invited and is_beside and is_mended and are_invited_again):
            continue
        if Identity.load_or_create(key).public_key == unsigned.owner:
            return key
    return None


def move_unsigned_run(directory: Path, owner: Identity) -> None:
    """Renames the default directory of the owner's unsigned run, if `directory` is unused."""
    for earlier, unsigned in _unsigned_runs(None):
        if unsigned.owner == owner.public_key and not directory.exists():
            with disk_access(earlier):
                earlier.rename(directory)


def _unsigned_runs(named: Path | None) -> Iterator[tuple[Path, UnsignedFile]]:
    """Yields the directories whose draft is neither signed nor being checked, the newest first."""
    if named:
        pattern = f"{glob.escape(str(named.absolute()))}*"
    else:
        pattern = f"{glob.escape(str(bootstrap_directory('')))}/*"
    paths = [Path(each) for each in glob.glob(f"{pattern}/{UNSIGNED_FILE}")]
    for path in sorted(paths, key=lambda path: path.stat().st_mtime, reverse=True):
        directory = path.parent.parent
        unsigned = read_json(path, UnsignedFile)
        if unsigned and not (directory / SPEC_FILE).exists() and not is_in_use(directory):
            yield directory, unsigned


def _series_of(file: Path) -> str:
    """Returns "run" for run.toml, run-2.toml and so on, and for their keys."""
    return re.sub(r"-\d+$", "", file.stem)
