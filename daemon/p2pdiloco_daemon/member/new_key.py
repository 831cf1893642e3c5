"""Implements `join --new-key`, which gives a copied node a key of its own.

The node keeps its model, files, name and limits.
"""

import shlex
import time
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.lock_probe import NODE_FILE
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE

_FILES_OF_A_KEY = (NODE_FILE, "inner.safetensors", IDENTITY_FILE)
"""The files that are removed with the key. The ledger and the learner's place in the data belong to
the machine that keeps the old key."""


def new_key_advice(directory: Path) -> str:
    """Returns the advice for a node that has stopped because a copy uses its key."""
    options = f"--new-key --dir {shlex.quote(str(directory.absolute()))}"
    return f"To train on both, run this with your invite: p2pdiloco join INVITE {options}"


def discard_key(directory: Path, invite_text: str | None, orders: OrderLog) -> None:
    """Removes the key from a locked directory, so that the next start makes a new one. This blocks.

    Raises UserError, and removes nothing, if the run would not admit a new key.
    """
    require_new_key_admitted(invite_text, orders)
    for name in _FILES_OF_A_KEY:
        with disk_access(directory / name):
            (directory / name).unlink(missing_ok=True)


def require_new_key_admitted(invite_text: str | None, orders: OrderLog) -> None:
    """Raises UserError if the run would not admit a new key."""
    if not invite_text:
        raise UserError(
            "--new-key needs an invite, because a new key is a new member; add the one with "
            "which you joined, or ask the run's owner for a new one"
        )
    invite = read_invite(invite_text)
    invite.require_unexpired(time.time())
    if orders.revocation_of(Identity.generate().peer_id, invite.grant.invite):
        raise UserError("the owner has revoked this invite; ask for a new one")
