"""Keeps the membership of a run whose invites are printed before its spec is signed.

The membership's id is random, and the signed spec names it. Until that spec is served, the id is in
a file of the owner's directory, so that the invites outlast a start that fails or is interrupted.
"""

import secrets
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import FOLDER
from p2pdiloco_daemon.storage.files import disk_access, read_json, write_json
from p2pdiloco_daemon.storage.lock_probe import REMOVED_FILE

UNSIGNED_FILE = f"{FOLDER}/unsigned.json"


class UnsignedFile(BaseModel, frozen=True):
    """The content of `unsigned.json`."""

    membership_id: str
    owner: str
    """The owner's public key in hex."""
    sources: tuple[str, ...]
    """The `sources_of` the draft, which its invites would let their holders read."""


def sources_of(draft: RunSpec) -> tuple[str, ...]:
    """Returns the kind and the names of the files or the dataset that the draft learns from."""
    data = draft.data
    code = (draft.rl.code, draft.rl.prompts) if draft.rl else ()
    return tuple(filter(None, (data.source, data.dataset, *data.paths, *data.eval_paths, *code)))


@dataclass(frozen=True, slots=True)
class UnsignedRun:
    """Stands in for the `SignedSpec` while the draft is checked. Its methods block."""

    directory: Path
    spec: RunSpec
    """The draft, with its defaults."""
    owner: str
    membership_id: str
    run_id: None = None

    @classmethod
    def open(cls, directory: Path, draft: RunSpec, owner: str) -> UnsignedRun:
        """Takes the membership of the owner's last try in the locked directory, or founds one."""
        stored = read_json(directory / UNSIGNED_FILE, UnsignedFile)
        is_own = stored is not None and stored.owner == owner
        membership_id = stored.membership_id if stored and is_own else secrets.token_hex(16)
        unsigned = UnsignedFile(membership_id=membership_id, owner=owner, sources=sources_of(draft))
        write_json(directory / UNSIGNED_FILE, unsigned)
        with disk_access(directory):  # The directory no longer stands for a run that it has had.
            (directory / REMOVED_FILE).unlink(missing_ok=True)
        return cls(directory, draft, owner, membership_id)


def mark_served(directory: Path) -> None:
    """Removes the file, before any member gets the signed spec. The run then keeps its invites."""
    with disk_access(directory):
        (directory / UNSIGNED_FILE).unlink(missing_ok=True)
