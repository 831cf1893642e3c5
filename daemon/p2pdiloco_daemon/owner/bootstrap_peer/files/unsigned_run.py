"""Keeps the membership of a run whose invites are printed before its spec is signed.

The membership's id is random, and the signed spec names it. Until then it is in a file of the
owner's directory, so that the invites outlast a check that fails or is interrupted.
"""

import secrets
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import FOLDER
from p2pdiloco_daemon.storage.files import disk_access, read_json, write_json

UNSIGNED_FILE = f"{FOLDER}/unsigned.json"


class UnsignedFile(BaseModel, frozen=True):
    """The content of `unsigned.json`."""

    membership_id: str
    owner: str
    """The owner's public key in hex."""
    has_failed: bool = False
    """Whether the last check has refused the draft."""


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
    def open(cls, directory: Path, draft: RunSpec, owner: str) -> "UnsignedRun":
        """Takes the membership of the owner's last try in the locked directory, or founds one."""
        stored = read_json(directory / UNSIGNED_FILE, UnsignedFile)
        is_own = stored is not None and stored.owner == owner
        membership_id = stored.membership_id if stored and is_own else secrets.token_hex(16)
        run = cls(directory, draft, owner, membership_id)
        run.save(has_failed=False)
        return run

    def save(self, *, has_failed: bool) -> None:
        stored = UnsignedFile(
            membership_id=self.membership_id, owner=self.owner, has_failed=has_failed
        )
        write_json(self.directory / UNSIGNED_FILE, stored)

    def close(self) -> None:
        """Removes the file, once the signed spec names the membership."""
        with disk_access(self.directory):
            (self.directory / UNSIGNED_FILE).unlink(missing_ok=True)
