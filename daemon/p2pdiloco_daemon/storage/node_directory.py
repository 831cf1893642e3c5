"""The files that keep a node's identity and run across restarts.

DIR/identity.key    the node's key
DIR/join.json       membership id, owner, addresses, relays, contacts and rendezvous of the invite
DIR/listen.json     the listening port, reused because other nodes know it
DIR/run.spec        the signed spec, once it was fetched
DIR/certificate.bin its membership; see `p2pdiloco_daemon.storage.admission`
DIR/orders.log      the owner's orders; see `order_file.py`

`join.json` has the membership's id under the key `run_id`.
"""

import json
import shlex
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.errors import OutdatedError, PeerError, StoreError, UnsupportedRunError, UserError
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_bootstrap.membership.identity import verify_with_key
from p2pdiloco_bootstrap.membership.invite import Contact, read_invite, valid_contacts
from p2pdiloco_bootstrap.membership.relay_urls import known_relay_names
from p2pdiloco_bootstrap.membership.rendezvous import Rendezvous, valid_rendezvous
from p2pdiloco_daemon.storage.directories import keep_private
from p2pdiloco_daemon.storage.files import disk_access, write_whole
from p2pdiloco_daemon.storage.layout import JOIN_FILE as JOIN_FILE
from p2pdiloco_daemon.storage.layout import SPEC_FILE as SPEC_FILE

LISTEN_FILE = "listen.json"
IDENTITY_FILE = "identity.key"
PEER_KEY = "peer.key"
"""The file that the owner's node has in place of `IDENTITY_FILE`."""


@dataclass(frozen=True, slots=True)
class NodeDirectory:
    """A node's directory, with what the invite has said about its membership."""

    directory: Path
    membership_id: str
    owner: str
    bootstraps: tuple[str, ...]
    relays: tuple[str, ...] = ()
    """The relays that the run names for its tunnels."""
    contacts: tuple[Contact, ...] = ()
    rendezvous: Rendezvous | None = None

    @property
    def identity_path(self) -> Path:
        return self.directory / IDENTITY_FILE

    def spec(self) -> SignedSpec | None:
        """Returns the saved spec after verifying it, or None if there is none yet.

        An outdated spec counts as none, since the node must wait for its successor.
        """
        path = self.directory / SPEC_FILE
        if not path.exists():
            return None
        try:
            packed = path.read_bytes()
            is_outdated = SignedSpec.unpack_envelope(packed, verify_with_key).is_outdated
            return None if is_outdated else self.checked(packed)
        except (OSError, PeerError) as error:
            raise UserError(
                f"{path}: {error}; if the file is damaged, remove it, and it is fetched again"
            ) from error

    def checked(self, packed: bytes) -> SignedSpec:
        """Verifies and returns a packed spec.

        Raises PeerError unless the owner has signed it for this membership, and OutdatedError if
        this installation cannot run it.
        """
        try:
            return SignedSpec.unpack(packed, verify_with_key, self.owner, self.membership_id)
        except UnsupportedRunError as error:
            raise OutdatedError(
                f"this installation cannot take part; the run may need a newer p2pdiloco, "
                f"or an extension that its owner has: {error}"
            ) from error

    def keep_spec(self, signed: SignedSpec) -> None:
        _write(self.directory / SPEC_FILE, signed.pack())

    def listen_port(self, host: str) -> int:
        """Returns the previous port if it is free, or else saves and returns another one.

        Returns 0 if no port can be bound; the listener then reports why.
        """
        last = self.last_port()
        port = free_port(host, last) or free_port(host, 0)
        if port != last:
            _write(self.directory / LISTEN_FILE, json.dumps(port).encode())
        return port

    def last_free_port(self, host: str) -> int:
        """Returns the previous port if it is free, or else 0. Nothing is saved."""
        last = self.last_port()
        return last and free_port(host, last)

    def last_port(self) -> int:
        """Returns the port that the node chose last, or 0 if it has chosen none."""
        with suppress(OSError, ValueError, RecursionError):
            match json.loads((self.directory / LISTEN_FILE).read_bytes()):
                case int(port) if 0 < port < 1 << 16:
                    return port
        return 0


def free_port(host: str, port: int) -> int:
    """Returns `port` if it is free, and else 0. For a `port` of 0, it returns any free port."""
    with suppress(OSError):
        return probe_port(host, port)
    return 0


def open_directory(
    directory: Path, invite: str | None, now: Callable[[], float] = time.time
) -> NodeDirectory:
    """Opens a directory for the invite's run, or without an invite for the run that it has joined.

    Raises UserError if the directory belongs to another run, or if a new node's invite has expired.
    """
    if invite is None:
        before = joined_run(directory)
        if before is None:
            raise UserError(f"{directory} has not joined a run yet; give an invite")
        keep_private(directory)
        return before
    parsed = read_invite(invite)
    # A member may reuse its old command line, so only a new node's invite must be unexpired.
    if joined_run(directory, parsed.membership_id) is None:
        parsed.require_unexpired(now())
    fields: dict[str, object] = {
        "run_id": parsed.membership_id,
        "owner": parsed.owner,
        "bootstraps": parsed.bootstraps,
    }
    if parsed.relays:
        fields["relays"] = parsed.relays
    if parsed.contacts:
        fields["contacts"] = parsed.contacts
    if parsed.rendezvous:
        fields["rendezvous"] = parsed.rendezvous
    _write(directory / JOIN_FILE, json.dumps(fields, indent=1).encode())
    return NodeDirectory(
        directory,
        parsed.membership_id,
        parsed.owner,
        parsed.bootstraps,
        parsed.relays,
        parsed.contacts,
        parsed.rendezvous,
    )


def how_to_confirm(directory: Path, is_running: bool) -> str:
    """Returns the advice on how a member with an unconfirmed model gets the run's final model."""
    step = f"run `p2pdiloco join --dir {shlex.quote(str(directory.absolute()))}`"
    if is_running:
        step = "keep this node running"
    return f"To get the final model, {step} while the run's owner is online, and export again."


def joined_run(directory: Path, membership_id: str | None = None) -> NodeDirectory | None:
    """Returns the run that the directory has joined, or None.

    Raises UserError if `membership_id` is given and differs from the directory's.
    """
    before = _read(directory / JOIN_FILE)
    if before and membership_id not in (None, before.membership_id):
        raise UserError(
            f"{directory} belongs to run {before.membership_id}, the invite is to run "
            f"{membership_id}; choose another directory with --dir"
        )
    return before


def _read(path: Path) -> NodeDirectory | None:
    try:
        match json.loads(path.read_bytes()):
            case {
                "run_id": str(membership_id),
                "owner": str(owner),
                "bootstraps": [*bootstraps],
                **rest,
            }:
                addresses = tuple(map(str, bootstraps))
                relays = known_relay_names(rest.get("relays"))
                contacts = valid_contacts(rest.get("contacts"))
                rendezvous = valid_rendezvous(rest.get("rendezvous"))
                return NodeDirectory(
                    path.parent, membership_id, owner, addresses, relays, contacts, rendezvous
                )
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise UserError(f"{path} cannot be read ({error}); remove it and join again") from error
    raise UserError(f"{path} is damaged; remove it and join again with the invite")


def _write(path: Path, content: bytes) -> None:
    try:
        with disk_access(path):
            path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, content, ())
    except StoreError as error:
        raise UserError(f"{error} Or choose another --dir.") from error
