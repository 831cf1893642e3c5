"""Chooses a node's directory among a run's default ones, so several nodes can share a machine."""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import PeerError
from p2pdiloco_bootstrap.membership.certificate import unpack_certificate
from p2pdiloco_bootstrap.membership.invite import Invite
from p2pdiloco_daemon.storage.directories import (
    OWNERS_MARKER,
    is_owners,
    make_private,
    node_directories,
    owners_node,
    used_node_directories,
)
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.lock_probe import CERTIFICATE_FILE, is_in_use, is_undelivered


def place_for_member(invite: Invite) -> Path:
    """Returns the directory in which `join INVITE` runs its node.

    The first choice is the node that already has this invite. A new invite usually replaces an
    earlier one, so the next choice is a stopped or finished node, and the last is a new directory.

    If `train` has a node of this run here, a new invite belongs to another person, and so takes
    over no node.
    """
    candidates = (path for path in node_directories(invite.membership_id) if not is_owners(path))
    for path in used_node_directories(invite.membership_id):
        if _invite_in(path) == invite.grant.invite and not is_owners(path):
            return path
    if owners_node(invite.membership_id):
        candidates = (path for path in candidates if _invite_in(path) is None)
    return next(path for path in candidates if is_undelivered(path) or not is_in_use(path))


def reserve_for_owner(membership_id: str, friends: Collection[str]) -> Path:
    """Reserves and returns the directory of `train`'s node, so that no `join INVITE` takes it.

    `friends` holds the keys of other people's invites, whose nodes are skipped. Raises StoreError.
    """
    reserved = owners_node(membership_id)
    if reserved:
        return reserved
    directory = next(
        path for path in node_directories(membership_id) if _invite_in(path) not in friends
    )
    with disk_access(directory):
        make_private(directory)
        (directory / OWNERS_MARKER).touch()
    return directory


def _invite_in(directory: Path) -> str | None:
    """Returns the key of the invite with which the directory's node has joined, or None."""
    with suppress(OSError, PeerError):  # Opening the directory reports or repairs any damage.
        return unpack_certificate((directory / CERTIFICATE_FILE).read_bytes()).invite
    return None
