"""Changes the stored limits of a bootstrap peer. All calls block.

Once `train` has run, the limits of the owner's node hold for that node and the bootstrap peer
together, and only the node's directory has them. Any other bootstrap peer has them in its own.
A running bootstrap peer only reads its limits, so a command changes them by writing the file.
"""

import time
from collections.abc import Mapping
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.limits.settings import BOOTSTRAP_PEER_NAMES
from p2pdiloco_daemon.limits.files import (
    BOOTSTRAP_TRAFFIC_FILE,
    CONTROL_FILE,
    load_kept,
    load_record,
    save_usage,
)
from p2pdiloco_daemon.limits.requests import apply_to_files, store_request
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.storage.directories import is_owners, limits_directory
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.lock_probe import is_in_use
from p2pdiloco_daemon.storage.ownership import claim_directory
from p2pdiloco_daemon.system.processes.child_command import LEAVE_S
from p2pdiloco_daemon.system.sensors import this_machine

POLL_S = 0.1


def store_limits(directory: Path, texts: Mapping[str, str]) -> Control:
    """Changes limits in a `limits_directory` in which no node runs. Raises UserError."""
    if is_owners(directory):
        return store_request(directory, "limits", texts)
    for name in texts:
        if name not in BOOTSTRAP_PEER_NAMES:
            raise UserError(
                f"--{name.replace('_', '-')} limits a node, but {directory} has a bootstrap peer, "
                "which takes --upload, --traffic and --writes"
            )
    return apply_to_files(directory, "limits", texts)


def prepare_limits(peer_directory: Path, membership_id: str, given: Mapping[str, str]) -> None:
    """Stores the limits that `bootstrap` or `train` was given, before any peer starts."""
    directory = limits_directory(peer_directory, membership_id)
    with disk_access(directory):
        # Otherwise the node would take the peer's traffic count for a user's file.
        claim_directory(directory)
    if directory != peer_directory:
        _move_limits(peer_directory, directory)
    _store_changes(directory, given)


def _move_limits(peer_directory: Path, node_directory: Path) -> None:
    """Keeps the limits and the traffic count of `bootstrap`, when `train` resumes its run."""
    state = load_kept(peer_directory)
    texts = state.record.limits.texts()
    _store_changes(node_directory, {name: text for name, text in texts.items() if text})
    if state.bootstrap_usage:
        save_usage(node_directory, state.bootstrap_usage, BOOTSTRAP_TRAFFIC_FILE)
    with disk_access(peer_directory):
        for name in (CONTROL_FILE, BOOTSTRAP_TRAFFIC_FILE):
            (peer_directory / name).unlink(missing_ok=True)


def _store_changes(directory: Path, texts: Mapping[str, str]) -> None:
    limits = load_record(directory).limits
    if limits.changed(texts, this_machine()) == limits:
        return
    deadline = time.monotonic() + LEAVE_S  # The node of a killed `train` may still be leaving.
    while is_owners(directory) and is_in_use(directory):
        if time.monotonic() > deadline:
            raise UserError(
                f"the node in {directory} is running with other limits; change them with "
                "`p2pdiloco limit`, or stop that node"
            )
        time.sleep(POLL_S)
    store_limits(directory, texts)
