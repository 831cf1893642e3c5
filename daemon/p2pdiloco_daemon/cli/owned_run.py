"""What the owner's commands share: finding the run and the owner's key, and delivering orders."""

import asyncio
import logging
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Annotated

from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco.protocol.signed.orders import Order, OrderLog
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.options.flags import Flag, Options
from p2pdiloco_daemon.options.shared import DIRECTORY, RUN, WHICH_RUN
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    WRITE_PERIOD_S,
    MembersFile,
    read_members,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import UNSIGNED_FILE, OwnerFiles
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.directories import keep_private
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.layout import SPEC_FILE, is_in_use
from p2pdiloco_daemon.storage.local_runs import Need, Purpose, take_directory
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE

CHECK_POLL_S = 0.25
CONFIRM_S = 15.0
"""How long a command waits for its order to be confirmed. The order spreads in any case."""
POLL_S = 0.2
STALE_S = 10 * WRITE_PERIOD_S
"""The age at which the members file no longer shows that its bootstrap peer is running."""


@dataclass(frozen=True, kw_only=True)
class OwnerOptions(Options):
    """The options with which the owner's commands find the run and its key."""

    run: Annotated[str | None, RUN] = None
    dir: Annotated[Path | None, DIRECTORY] = None
    key: Annotated[
        Path | None,
        Flag(
            "the owner's key",
            metavar="FILE",
            default_help="where `train` or `bootstrap` found it",
            section=WHICH_RUN,
        ),
    ] = None


@dataclass(frozen=True)
class OwnedRun:
    """A run that this user owns, accessed through the directory of its bootstrap peer."""

    files: OwnerFiles
    key_path: Path | None
    """The value of `--key`, or None to use the key that `bootstrap` has remembered."""

    @classmethod
    def open(cls, options: OwnerOptions, purpose: Purpose = Purpose.CHANGE) -> OwnedRun:
        """Opens the run that `--dir` or `--run` chooses. Raises UserError if there is none."""
        directory = options.dir or take_directory(options.run, Need.BOOTSTRAP_PEER, purpose)
        is_node = (directory / JOIN_FILE).exists()
        _wait_for_check(directory)
        signed = read_signed_spec(directory) if directory.is_dir() and not is_node else None
        if signed is None:
            found = "is a member's directory" if is_node else "holds no run"
            raise UserError(f"{directory} {found}; --dir takes that of `p2pdiloco bootstrap`")
        keep_private(directory)
        return cls(OwnerFiles(directory, signed), options.key)

    @cached_property
    def spec(self) -> RunSpec:
        return self.files.signed.spec

    @cached_property
    def owner(self) -> Identity:
        """The owner's key. Raises UserError if it is missing or does not own this run."""
        if self.files.signed.is_outdated:
            raise UserError(
                "this run has not been started since p2pdiloco was updated; stop its `train` or "
                "`bootstrap` if that is running, start it again, and repeat this command"
            )
        path = self.key_path or self.files.read().key_path
        if path is None or not Path(path).is_file():
            where = f" at {path}" if path else ""
            raise UserError(f"the owner's key is not found{where}; name its file with --key")
        wrong = f"{path} is not the key that owns the run {self.spec.name}; `new` wrote that one"
        try:
            key = Identity.load_or_create(Path(path))
        except UserError as error:
            if error.__cause__:  # The file could not be read, and the error says why.
                raise error from None
            raise UserError(wrong) from None
        if key.public_key != self.files.signed.owner:
            raise UserError(wrong)
        return key

    def members(self) -> MembersFile:
        """Returns what the bootstrap peer last wrote about the members, which may be nothing."""
        return read_members(self.files.directory) or MembersFile()

    def spread(self, order: Order) -> None:
        """Gets a signed order to the members, and prints how far it has come.

        A running bootstrap peer passes the order on by itself, so this only waits for confirmation.
        If the bootstrap peer is not running, this process calls the members in its place.
        """
        print(f"order {order.number} of the run {self.spec.name} is signed", flush=True)
        with self.files.locked():
            log = self.files.orders()
            with suppress(DirectoryInUseError), lock_directory(self.files.directory):
                print(self._delivery(log, order))
                return
        print(self._confirmation(len(log.orders)))

    def _confirmation(self, num_orders: int) -> str:
        """Waits until the bootstrap peer and the live members hold `num_orders` orders.

        Returns a message on who has confirmed them, after `CONFIRM_S` at the latest.
        """
        deadline = time.monotonic() + CONFIRM_S
        while True:
            known = self.members()
            log = self.files.orders()
            staying = [m for m in known.members if not log.revocation_of(m.peer, m.invite)]
            alive = [m for m in staying if m.is_alive]
            num_told = sum(m.num_orders >= num_orders for m in alive)
            is_taken = known.num_orders >= num_orders
            if (is_taken and num_told == len(alive)) or time.monotonic() > deadline:
                break
            time.sleep(POLL_S)
        if not is_taken:
            return "the bootstrap peer has not confirmed it; `p2pdiloco members` shows who has it"
        if not alive:
            return "the bootstrap peer has it, and passes it on"
        later = "" if num_told == len(alive) else "; the others get it by gossip"
        return f"{num_told} of {plural(len(alive), 'live member')} confirmed it{later}"

    def _delivery(self, log: OrderLog, order: Order) -> str:
        """Sends the orders to the members directly, and returns a message on how many were reached.

        If the members hold orders that this directory has lost, these are restored and UserError is
        raised.
        """
        reached: list[str] = []
        known = set(log.orders)
        addresses = self.members().member_addresses
        if addresses:
            print("the bootstrap peer is not running; calling members ...", flush=True)
            # imported late: hivemind takes seconds
            from p2pdiloco_daemon.owner.bootstrap_peer.order_delivery import deliver_once

            logging.getLogger("p2pdiloco_bootstrap").setLevel(logging.ERROR)
            reached = asyncio.run(deliver_once(self.files, self.owner, log, addresses))
        unknown = set(log.orders) - known  # The handshakes have added these to `log`.
        if unknown:
            self.files.keep(log)
            raise UserError(
                f"the members hold {plural(len(unknown), 'order')} that {self.files.directory} had "
                f"lost, and that may override order {order.number}; they are restored now, so "
                "give the command again"
            )
        if reached:
            return f"it reached {plural(len(reached), 'member')}, and spreads from there"
        return "no member could be reached; it goes out when `p2pdiloco bootstrap` runs again"


def is_current(members: MembersFile) -> bool:
    """Returns whether the members file was written recently by a bootstrap peer that still runs."""
    return members.is_running and time.time() - members.written_at < STALE_S


def _wait_for_check(directory: Path) -> None:
    """Waits for as long as the owner's node is checking the run, which has no spec until then."""

    def is_checking() -> bool:
        is_unsigned = (directory / UNSIGNED_FILE).exists() and not (directory / SPEC_FILE).exists()
        return is_unsigned and is_in_use(directory)

    if is_checking():
        print("waiting until the run has passed its check ...", file=sys.stderr, flush=True)
    while is_checking():
        time.sleep(CHECK_POLL_S)
