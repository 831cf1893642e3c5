"""The invites and orders that owner commands store with the bootstrap peer.

The commands work beside a running bootstrap peer, which reads these files and never writes the
orders. All calls block.
"""

import fcntl
import hashlib
import logging
import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from pydantic import BaseModel

from p2pdiloco.errors import PeerError, UserError
from p2pdiloco.protocol.names import DEFAULT_INVITE as DEFAULT_INVITE
from p2pdiloco.protocol.orders import Order, OrderBody, OrderLog
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite, read_invite
from p2pdiloco_daemon.first_peer.directory import FOLDER, read_model, write_model
from p2pdiloco_daemon.storage.files import disk_access, lock_directory, logging_store_errors
from p2pdiloco_daemon.storage.order_file import load_orders, read_orders, write_orders

RELAY_INVITE = "relay"
"""The name of the one that it hands to the relays of `--relay`."""
OWNER_INVITE = "owner"
"""The name of the one with which `train` joins on the owner's machine."""
SHARED_INVITE = (
    "all who share an invite are one member: they have one voice, are left out together for a "
    "fault, and do not check each other's work. Give each person their own with "
    "`p2pdiloco invite --name NAME`"
)
"""The warning that goes with an invite that is not made for one person."""

INVITE_DAYS = 30
"""The lifetime of an invite; `bootstrap` prints a new one at each start."""
ID_CHARS = 8
"""People name a member by the end of its peer id, and an invite by the start of its key."""
_LOCK = "owner.lock"

logger = logging.getLogger(__name__)


class InviteEntry(BaseModel, frozen=True):
    key: str
    """The public key, in hex."""
    name: str = ""
    expires_at: int

    @property
    def label(self) -> str:
        return f"{self.name} ({self.key[:ID_CHARS]})" if self.name else self.key[:ID_CHARS]


class OwnerFile(BaseModel, frozen=True):
    key_path: str | None = None
    """Where `bootstrap` last found the owner's key."""
    invites: tuple[InviteEntry, ...] = ()
    began_with_tunnels: bool = False
    """Whether a release that has tunnels signed the run. Only then does it use relays unasked."""
    relays: tuple[str, ...] = ()
    """The relays that invites name, as the last start of the bootstrap peer has chosen them."""


@dataclass(frozen=True, slots=True)
class OwnerFiles:
    """The files of the run `signed`, whose bootstrap peer has `directory`."""

    directory: Path
    signed: SignedSpec

    def read(self) -> OwnerFile:
        return read_model(self._path("owner.json"), OwnerFile) or OwnerFile()

    def issued(self) -> list[Order]:
        """Returns the unverified orders that the commands have written."""
        try:
            return read_orders(self._path("issued.log"))
        except PeerError as error:
            raise self._damaged(error) from error

    def orders(self) -> OrderLog:
        """Returns the verified orders: those issued here, and those that the bootstrap peer has
        saved."""
        log = load_orders(self.directory, self.signed.run_id, self.signed.owner)
        try:
            for order in self.issued():
                log.add(order)
        except PeerError as error:
            raise self._damaged(error) from error
        return log

    def locked(self) -> AbstractContextManager[None]:
        """Locks out the other commands, for one read and write or for one delivery."""
        with disk_access(folder := self.directory / FOLDER):
            folder.mkdir(exist_ok=True)
        return _flocked(folder / _LOCK)

    def issue(self, log: OrderLog, owner: Identity, body: OrderBody) -> Order:
        """Signs and saves an order. The caller has held the lock since it read `log`."""
        try:
            order = log.issue(body, time.time(), owner.sign)
        except PeerError as error:
            raise UserError(f"this order cannot be issued: {error}") from error
        self.keep(log)
        return order

    def keep(self, log: OrderLog) -> None:
        write_orders(self._path("issued.log"), log.orders)

    def remember_key(self, key_path: Path) -> None:
        with self.locked():
            self._write(key_path=str(key_path.absolute()))

    def note_new_run(self) -> None:
        with self.locked():
            self._write(began_with_tunnels=True)

    def remember_relays(self, relays: tuple[str, ...]) -> None:
        """Makes later invites name these relays. Nothing is written unless they have changed."""
        with self.locked():
            if relays != self.read().relays:
                self._write(relays=relays)

    def invite(
        self, owner: Identity, addresses: Sequence[str], expires_at: int, name: str
    ) -> tuple[str, InviteEntry | None]:
        """Returns a new invite, and its entry unless the run is open to anybody."""
        key = Identity.generate() if self.signed.spec.security.members_only else None
        with self.locked():
            entry = self._record(key, name, expires_at) if key else None
        return self._signed_invite(owner, addresses, expires_at, key), entry

    def default_invite(
        self, owner: Identity, addresses: Sequence[str], expires_at: int, name: str = DEFAULT_INVITE
    ) -> str:
        """Returns the invite of `name`. It keeps its key, so that one revocation closes all
        copies."""
        if not self.signed.spec.security.members_only:
            return self._signed_invite(owner, addresses, expires_at, None)
        path = self._key_path(name)
        with self.locked():
            key = Identity.load_or_create(path)
            if is_closed(self.orders(), key.public_key):
                with disk_access(path):
                    path.unlink()
                key = Identity.load_or_create(path)
            with logging_store_errors():  # a full disk must not keep the peer from serving
                self._record(key, name, expires_at)
        return self._signed_invite(owner, addresses, expires_at, key)

    def invite_like(self, printed: str, name: str) -> str:
        """Returns the invite of `name`, with the addresses and expiry of one that the bootstrap
        peer has printed. It signs with the key where the bootstrap peer found it."""
        key_path, like = self.read().key_path, read_invite(printed)
        assert key_path, "the bootstrap peer has started"
        owner = Identity.load_or_create(Path(key_path))
        return self.default_invite(owner, like.bootstraps, like.expires_at, name)

    def invitees(self) -> tuple[str, ...]:
        """Returns the names of the people whom `default_invite` has invited, unless revoked."""
        orders, ours = self.orders(), (DEFAULT_INVITE, RELAY_INVITE, OWNER_INVITE)
        names = (each.name for each in self.read().invites if not is_closed(orders, each.key))
        people = (name for name in names if name not in ours and self._key_path(name).exists())
        return tuple(dict.fromkeys(people))

    def _signed_invite(
        self, owner: Identity, addresses: Sequence[str], expires_at: int, key: Identity | None
    ) -> str:
        relays = self.read().relays
        return make_invite(owner, self.signed.run_id, addresses, expires_at, key, relays)

    def _key_path(self, name: str) -> Path:
        if name == DEFAULT_INVITE:
            return self._path("invite.key")
        is_plain = re.fullmatch("[a-z0-9-]{1,64}", name)
        stem = name if is_plain else hashlib.sha256(name.encode()).hexdigest()[:16]
        return self._path(f"{stem}-invite.key")

    def _record(self, key: Identity, name: str, expires_at: int) -> InviteEntry:
        entry = InviteEntry(key=key.public_key, name=name, expires_at=expires_at)
        self._write(invites=(*(e for e in self.read().invites if e.key != entry.key), entry))
        return entry

    def _write(self, **fields: object) -> None:
        write_model(self._path("owner.json"), self.read().model_copy(update=fields))

    def _path(self, name: str) -> Path:
        return self.directory / FOLDER / name

    def _damaged(self, error: PeerError) -> UserError:
        return UserError(
            f"{self._path('issued.log')} is damaged ({error}); remove it, and issue again the "
            "orders that the status page does not list"
        )


def lock_after_commands(directory: Path) -> BinaryIO:
    """Locks the directory, after waiting for a command that stands in for the bootstrap peer."""
    path = directory / FOLDER / _LOCK
    with _flocked(path) if os.path.exists(path) else nullcontext():
        return lock_directory(directory)


def is_closed(orders: OrderLog, invite: str) -> bool:
    """Whether the invite admits no newcomers any more."""
    return orders.revocation_of("", invite) is not None


@contextmanager
def _flocked(path: Path) -> Iterator[None]:
    with disk_access(path):
        file = path.open("ab")
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            logger.warning("waiting for another of the owner's commands to end")
            fcntl.flock(file, fcntl.LOCK_EX)
        yield
