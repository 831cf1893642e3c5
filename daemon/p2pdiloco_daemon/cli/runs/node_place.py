"""Chooses among a run's default directories, so that several of its nodes share a machine."""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import PeerError
from p2pdiloco_bootstrap.membership.certificate import unpack_certificate
from p2pdiloco_bootstrap.membership.invite import Invite
from p2pdiloco_daemon.storage.directories import (
    OWNERS_MARKER,
    is_owners,
    node_directories,
    owners_node,
    used_node_directories,
)
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.lock_probe import CERTIFICATE_FILE, is_in_use, is_undelivered


def place_for_member(invite: Invite) -> Path:
    """Returns the node that has this invite, else a stopped or finished one, else a new one.

    A new invite usually replaces the earlier one. Beside `train` it is another person's, so there
    it takes over no node. The invites of a run that is open to anybody are all alike.
    """
    candidates = (path for path in node_directories(invite.run_id) if not is_owners(path))
    if invite.grant is None:
        return next(candidates)
    for path in used_node_directories(invite.run_id):
        if _invite_in(path) == invite.grant.invite and not is_owners(path):
            return path
    if owners_node(invite.run_id):
        candidates = (path for path in candidates if _invite_in(path) is None)
    return next(path for path in candidates if is_undelivered(path) or not is_in_use(path))


def reserve_for_owner(run_id: str, friends: Collection[str]) -> Path:
    """Returns the directory of `train`'s node, which no `join INVITE` takes from now on. `friends`
    are the keys of other people's invites. Raises StoreError."""
    if reserved := owners_node(run_id):
        return reserved
    directory = next(path for path in node_directories(run_id) if _invite_in(path) not in friends)
    with disk_access(directory):
        os.makedirs(directory, exist_ok=True)
        (directory / OWNERS_MARKER).touch()
    return directory


def _invite_in(directory: Path) -> str | None:
    with suppress(OSError, PeerError):  # whoever opens the directory reports or mends that
        return unpack_certificate((directory / CERTIFICATE_FILE).read_bytes()).invite
    return None
