"""Keeps the invites of a run that was never served valid for the draft that mends it.

An invite names the owner's key, the membership, and the node's key and port. The new spec file
therefore gets the earlier file's key, and its run moves into the earlier one's directory.
"""

import glob
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import RELAY_INVITE, OwnerFile
from p2pdiloco_daemon.owner.bootstrap_peer.files.unsigned_run import (
    UNSIGNED_FILE,
    UnsignedFile,
    sources_of,
)
from p2pdiloco_daemon.storage.directories import bootstrap_directory
from p2pdiloco_daemon.storage.files import disk_access, read_json
from p2pdiloco_daemon.storage.local_runs import OWNER_FILE
from p2pdiloco_daemon.storage.lock_probe import SPEC_FILE, is_in_use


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
