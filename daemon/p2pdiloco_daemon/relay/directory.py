"""Reads and writes the files in a relay's directory. All calls block.

DIR/relay.json   the options of its last start

Its key, its run and its certificate are stored as a node's are; see `storage.node_directory`.
"""

import threading
import time
from pathlib import Path
from typing import BinaryIO

from pydantic import BaseModel, Field, ValidationError

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.certificate import bootstrap_peer_certificate
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_bootstrap.membership.relay_urls import TunnelUse
from p2pdiloco_daemon.storage.admission import open_gate
from p2pdiloco_daemon.storage.files import lock_directory, read_small, write_whole
from p2pdiloco_daemon.storage.layout import CERTIFICATE_FILE
from p2pdiloco_daemon.storage.node_directory import (
    IDENTITY_FILE,
    JOIN_FILE,
    SPEC_FILE,
    NodeDirectory,
    joined_run,
    open_directory,
)
from p2pdiloco_daemon.storage.order_file import empty_log
from p2pdiloco_daemon.storage.ownership import RELAY_FILE, is_ours, require_absent


class RelaySettings(BaseModel, frozen=True):
    """The relay's command-line options, which it remembers for its next start."""

    listen: str = "0.0.0.0"
    port: int = Field(default=8601, ge=0, lt=1 << 16)
    """The default is one above a bootstrap peer's, so that a machine can run both."""
    announced: tuple[str, ...] = ()
    """See `HostOptions.announced`."""
    upnp: bool = True
    tunnel: TunnelUse = "auto"


def lock_relay_directory(directory: Path) -> BinaryIO:
    """Locks the directory, like `lock_directory`.

    It refuses the directory of a node or a bootstrap peer, because a relay needs a key of its own.
    """
    if not is_ours(directory):
        require_absent(directory, [RELAY_FILE, f"{RELAY_FILE}.tmp"])
    elif not (directory / RELAY_FILE).exists() and _holds_run(directory):
        raise UserError(f"{directory} belongs to a node or a bootstrap peer; choose another --dir")
    return lock_directory(directory)


def _holds_run(directory: Path) -> bool:
    return any((directory / name).exists() for name in (JOIN_FILE, SPEC_FILE))


def remembered_settings(directory: Path) -> RelaySettings:
    """Returns the settings of the last start, or the defaults."""
    path = directory / RELAY_FILE
    try:
        content = (read_small(path) or b"") if path.exists() else b"{}"
        return RelaySettings.model_validate_json(content)
    except ValidationError as error:
        raise UserError(f"{path} is damaged; start the relay with --port to replace it") from error


def remember_settings(directory: Path, settings: RelaySettings) -> None:
    """Saves the settings only if they have changed, so a full disk does not prevent a restart."""
    path = directory / RELAY_FILE
    content = settings.model_dump_json().encode()
    if not path.exists() or read_small(path) != content:
        write_whole(path, content, ())


_JOINING = threading.Lock()
"""Of two claims for different runs that overlap, only the first may find the relay unclaimed."""


def join_run(directory: Path, text: str) -> None:
    """Makes the relay a member of the invite's run. Raises UserError if it serves another."""
    with _JOINING:
        _join_run(directory, text)


def _join_run(directory: Path, text: str) -> None:
    invite = read_invite(text)
    served = joined_run(directory)
    if served is None:
        invite.require_unexpired(time.time())
    elif served.membership_id != invite.membership_id:
        raise UserError(
            f"this relay serves another run, {served.membership_id[:16]}; start one for this run "
            "with `p2pdiloco relay --dir FOLDER`, and another --port if both are to run"
        )
    # The certificate comes first, so that a refused invite leaves the relay unclaimed.
    relay_gate(
        NodeDirectory(directory, invite.membership_id, invite.owner, invite.bootstraps), text
    )
    open_directory(directory, text)


def served_run(directory: Path) -> NodeDirectory | None:
    """Returns the run that the relay is a member of, or None if it waits for a claim."""
    return joined_run(directory) if (directory / CERTIFICATE_FILE).exists() else None


def relay_identity(directory: Path) -> Identity:
    return Identity.load_or_create(directory / IDENTITY_FILE)


def closed_gate(directory: Path) -> Gate:
    """Returns the gate of an unclaimed relay, which is its own owner, and so admits nobody."""
    identity = relay_identity(directory)
    certificate = bootstrap_peer_certificate(identity, "", identity.peer_id)
    return Gate(identity, identity.public_key, certificate, empty_log("", identity.public_key))


def relay_gate(run: NodeDirectory, invite: str | None = None) -> Gate:
    """Returns the relay's admission gate.

    The gate begins with an empty log, and learns the revocations from the members.
    """
    return open_gate(
        run, relay_identity(run.directory), invite, empty_log(run.membership_id, run.owner)
    )
