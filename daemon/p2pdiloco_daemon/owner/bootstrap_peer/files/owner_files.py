"""Stores the owner's invites and orders in the bootstrap peer's directory.

The owner's commands use these files while the bootstrap peer runs, and the peer picks up new orders
from them. Writers take turns through a lock file. All calls block.

Each invite has a key, and all who join with it count as one member. The key of a person's default
invite is kept in a file, so that the invite can be printed again.

Invites are printed before the run is signed, so the membership's id is random, and the signed spec
names it. Until that spec is served, `UnsignedRun` keeps the id in a file, so that the invites
outlast a start that fails or is interrupted.
"""

import hashlib
import os
import re
import secrets
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import BinaryIO

from pydantic import BaseModel

from p2pdiloco.errors import PeerError, UserError
from p2pdiloco.protocol.names import DEFAULT_INVITE as DEFAULT_INVITE
from p2pdiloco.protocol.names import valid_name
from p2pdiloco.protocol.signed.orders import Amendment, Order, OrderBody, OrderLog, Rollback
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import Contact, make_invite, valid_contacts
from p2pdiloco_bootstrap.membership.relay_urls import is_url
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import SKIP_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    MemberEntry,
    MembersFile,
    read_members,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.people import InvitedRun, People
from p2pdiloco_daemon.storage.files import (
    disk_access,
    flocked,
    lock_directory,
    logging_store_errors,
    read_json,
    write_json,
)
from p2pdiloco_daemon.storage.layout import REMOVED_FILE
from p2pdiloco_daemon.storage.local_runs import OWNER_FILE
from p2pdiloco_daemon.storage.order_file import (
    add_saved_orders,
    empty_log,
    read_orders,
    write_orders,
)
from p2pdiloco_daemon.storage.ownership import OWNERS_FOLDER

UNSIGNED_FILE = f"{OWNERS_FOLDER}/unsigned.json"

RELAY_INVITE = "relay"
"""The name of the invite that the bootstrap peer hands to the relays of `--relay`."""
OWNER_NAME = "owner"
"""The name of the owner's node among the members, which no invite may have."""
_RESERVED_NAMES = (DEFAULT_INVITE, RELAY_INVITE, OWNER_NAME)
SHARED_INVITE = (
    "all who share an invite are one member: they have one voice, are left out together for a "
    "fault, and do not check each other's work. Give each person their own with "
    "`p2pdiloco invite --name NAME`"
)
"""The warning that goes with an invite that is not made for one person."""

INVITE_DAYS = 30
"""The lifetime of an invite. `bootstrap` prints a new one at each start."""
ID_CHARS = 8
"""The length of a short id: the end of a member's peer id, or the start of an invite's key."""
_LOCK = "owner.lock"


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


class InviteEntry(BaseModel, frozen=True):
    """An invite that the owner has made, without its secret key."""

    key: str
    """The public key, in hex."""
    name: str = ""
    expires_at: int

    @property
    def label(self) -> str:
        return f"{self.name} ({self.key[:ID_CHARS]})" if self.name else self.key[:ID_CHARS]


class OwnerFile(BaseModel, frozen=True):
    """The content of `owner.json`."""

    key_path: str | None = None
    """Where `bootstrap` last found the owner's key."""
    invites: tuple[InviteEntry, ...] = ()
    shares_names: bool = True
    """Whether invites carry their names. If not, those names stay on the owner's machine."""
    relays: tuple[str, ...] = ()
    """The relays that invites name, as chosen at the last start of the bootstrap peer."""
    people: str | None = None
    """The URI of the directory of `People`, in which personal invites are recorded too."""
    port: int = 0
    """The bootstrap peer's port, from which the first rendezvous derives its own."""
    subject: str | None = None
    """The digest of the data and the model with which the run was signed; see `subject_of`."""


@dataclass(frozen=True, slots=True)
class OwnerFiles:
    """Reads and writes the owner's files of `run`, in the bootstrap peer's `directory`."""

    directory: Path
    run: SignedSpec | UnsignedRun

    @property
    def signed(self) -> SignedSpec:
        assert isinstance(self.run, SignedSpec)
        return self.run

    def read(self) -> OwnerFile:
        return read_json(self.directory / OWNER_FILE, OwnerFile) or OwnerFile()

    def issued(self) -> list[Order]:
        """Returns the orders that the commands have written, without verifying them."""
        try:
            return read_orders(self._path("issued.log"))
        except PeerError as error:
            raise self._damaged(error) from error

    def orders(self) -> OrderLog:
        """Returns the verified log of the orders that were issued here or saved by the peer."""
        log = empty_log(self.run.membership_id, self.run.owner, self.run.run_id)
        add_saved_orders(log, self.directory)
        try:
            for order in self.issued():
                log.add(order)
        except PeerError as error:
            raise self._damaged(error) from error
        return log

    def locked(self) -> AbstractContextManager[None]:
        """Returns a lock that keeps other commands out during one update or one delivery."""
        folder = self.directory / OWNERS_FOLDER
        with disk_access(folder):
            folder.mkdir(exist_ok=True)
        return flocked(folder / _LOCK)

    def issue(self, log: OrderLog, owner: Identity, body: OrderBody) -> Order:
        """Signs and saves an order. The caller must have held the lock since it read `log`."""
        try:
            order = log.issue(body, time.time(), owner.sign)
        except PeerError as error:
            raise UserError(f"this order cannot be issued: {error}") from error
        if isinstance(body, Amendment | Rollback):  # The end that was to be skipped may move.
            with disk_access(self.directory / SKIP_FILE):
                (self.directory / SKIP_FILE).unlink(missing_ok=True)
        self.keep(log)
        return order

    def keep(self, log: OrderLog) -> None:
        """Replaces the file of issued orders with this log."""
        write_orders(self._path("issued.log"), log.orders)

    def remember_key(self, key_path: Path) -> None:
        with self.locked():
            self._write(key_path=str(key_path.absolute()))

    def remember_people(self, people: Path, port: int, subject: str | None) -> None:
        """Makes later invites lead to this machine's later runs. A `subject` of None is kept."""
        with self.locked():
            subject = subject or self.read().subject
            self._write(people=people.absolute().as_uri(), port=port, subject=subject)

    def people(self) -> People | None:
        uri = self.read().people
        return People(Path.from_uri(uri)) if uri else None

    def invited_run(self) -> InvitedRun:
        """Returns what `People` keeps of this run, without its invites."""
        return InvitedRun(
            membership_id=self.run.membership_id,
            owner=self.run.owner,
            directory=self.directory.absolute().as_uri(),
            subject=self.read().subject or self.run.membership_id,
            invited_at=time.time(),
        )

    def remember_relays(self, relays: tuple[str, ...]) -> None:
        """Makes later invites name these relays. Nothing is written unless they have changed."""
        with self.locked():
            if relays != self.read().relays:
                self._write(relays=relays)

    def invite(
        self, owner: Identity, addresses: Sequence[str], expires_at: int, name: str
    ) -> tuple[str, InviteEntry]:
        """Returns a new invite, and its entry.

        The invite's key is not saved, so this invite cannot be printed again.
        """
        key = Identity.generate()
        with self.locked():
            entry = self._record(key, name, expires_at)
        return self._signed_invite(owner, addresses, expires_at, key, name), entry

    def default_invite(
        self, owner: Identity, addresses: Sequence[str], expires_at: int, name: str = DEFAULT_INVITE
    ) -> str:
        """Returns the default invite of `name`, and records it in `owner.json`.

        It has the same key each time, so that one revocation closes all copies. After a revocation
        it gets a new key.
        """
        path = self._key_path(name)
        with self.locked():
            key = Identity.load_or_create(path)
            if is_closed(self.orders(), key.public_key):
                with disk_access(path):
                    path.unlink()
                key = Identity.load_or_create(path)
            with logging_store_errors():  # A full disk must not keep the peer from serving.
                self._record(key, name, expires_at)
        return self._signed_invite(owner, addresses, expires_at, key, name)

    def invitees(self) -> tuple[str, ...]:
        """Returns the names of the people who have a default invite that is not revoked."""
        orders = self.orders()
        names = (each.name for each in self.read().invites if not is_closed(orders, each.key))
        people = (name for name in names if name not in _RESERVED_NAMES)
        return tuple(dict.fromkeys(name for name in people if self._key_path(name).exists()))

    def contacts(self) -> tuple[Contact, ...]:
        """Returns the members that a new invite names: the live ones, then the last seen.

        Their addresses are for a newcomer who has no tunnel, or reaches no relay.
        """
        known = read_members(self.directory) or MembersFile()
        orders = self.orders()
        has_relays = any(map(is_url, self.read().relays))
        contacts = []
        for member in sorted(known.members, key=_seen_at, reverse=True):
            is_revoked = orders.revocation_of(member.peer, member.invite)
            if is_revoked or member.accusation or member.peer == known.peer:
                continue
            addresses = known.direct_addresses_of(member.peer)
            if addresses or (has_relays and member.has_tunnel):
                contacts.append(Contact(member.peer, addresses))
        return valid_contacts(contacts)

    def _signed_invite(
        self,
        owner: Identity,
        addresses: Sequence[str],
        expires_at: int,
        key: Identity,
        name: str,
    ) -> str:
        stored = self.read()
        names_invitee = stored.shares_names and name not in _RESERVED_NAMES
        invitee = valid_name(name) if names_invitee else None
        membership_id = self.run.membership_id
        # The bootstrap peer hands over the invite of its relays while it is running.
        contacts = () if name == RELAY_INVITE else self.contacts()
        fields = (owner, membership_id, addresses, expires_at, key, stored.relays, invitee)
        people = self.people() if name and name not in _RESERVED_NAMES else None
        if people is None:
            return make_invite(*fields, contacts)
        text = make_invite(*fields, contacts, people.rendezvous(stored.port))
        with logging_store_errors():  # A full disk must not keep the peer from serving.
            people.record(self.invited_run(), key.public_key, name, text)
        return text

    def _key_path(self, name: str) -> Path:
        """Returns the key file of an invite. A name that is unsafe in a path is hashed."""
        if name == DEFAULT_INVITE:
            return self._path("invite.key")
        is_plain = re.fullmatch("[a-z0-9-]{1,64}", name)
        stem = name if is_plain else hashlib.sha256(name.encode()).hexdigest()[:16]
        return self._path(f"{stem}-invite.key")

    def _record(self, key: Identity, name: str, expires_at: int) -> InviteEntry:
        """Adds an invite to `owner.json`, replacing any entry with the same key."""
        entry = InviteEntry(key=key.public_key, name=name, expires_at=expires_at)
        others = [each for each in self.read().invites if each.key != entry.key]
        self._write(invites=(*others, entry))
        return entry

    def _write(self, **fields: object) -> None:
        write_json(self.directory / OWNER_FILE, self.read().model_copy(update=fields))

    def _path(self, name: str) -> Path:
        return self.directory / OWNERS_FOLDER / name

    def _damaged(self, error: PeerError) -> UserError:
        return UserError(
            f"{self._path('issued.log')} is damaged ({error}); remove it, and issue again the "
            "orders that the status page does not list"
        )


def lock_after_commands(directory: Path) -> BinaryIO:
    """Locks the directory for a starting bootstrap peer, and returns the open lock file.

    While the peer is down, an owner's command locks the directory to deliver an order in its place.
    This waits for such a command, which would otherwise make the start fail.
    """
    path = directory / OWNERS_FOLDER / _LOCK
    with flocked(path) if os.path.exists(path) else nullcontext():
        return lock_directory(directory)


def is_closed(orders: OrderLog, invite: str) -> bool:
    """Whether the invite with this public key is revoked, and admits no more newcomers."""
    # The empty peer id stands for a newcomer, whom no revocation bans or spares by name.
    return orders.revocation_of("", invite) is not None


def _seen_at(member: MemberEntry) -> float:
    """Returns when a member was last seen. Live ones tie, so that their order is steady."""
    return inf if member.is_alive else member.last_seen or 0.0
