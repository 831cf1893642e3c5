"""Reads new orders from owner commands, and writes the members file."""

import asyncio
import logging
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.protocol.events import InvitesListed
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.orders import Order, OrderLog
from p2pdiloco_daemon.first_peer.context import FirstPeer
from p2pdiloco_daemon.first_peer.members_file import WRITE_PERIOD_S, MembersFile, write_members
from p2pdiloco_daemon.first_peer.observer import Observer
from p2pdiloco_daemon.first_peer.owner_files import (
    DEFAULT_INVITE,
    OWNER_INVITE,
    RELAY_INVITE,
    InviteEntry,
    is_closed,
)

logger = logging.getLogger(__name__)


class OrderWatcher:
    def __init__(self, peer: FirstPeer, observer: Observer | None) -> None:
        self._peer, self._observer = peer, observer
        self._failing: set[str] = set()
        self._passed_on: tuple[Order, ...] = ()
        """They stay new until the core has taken them."""
        self._saving = threading.Lock()

    async def run(self) -> None:
        """Polls the orders and writes the members file, a last time when it is cancelled."""
        try:
            while True:
                await asyncio.sleep(WRITE_PERIOD_S)
                if self._peer.orders:
                    with self._warning_once("cannot read the owner's orders"):
                        await self._take_orders(self._peer.orders)
                await self.write()
        finally:
            await self.write(is_running=False)

    async def write(self, is_running: bool = True) -> None:
        peer = self._peer
        if peer.gate:
            owner_file = await asyncio.to_thread(peer.options.owner_files.read)
            peer.registry.take_gate(peer.gate, {each.key: each.name for each in owner_file.invites})
            if self._observer and self._observer.shell.node.state.pauses_learner:
                self._observer.shell.post(self._listed(owner_file.invites))
        if self._observer:
            await self._observer.update_registry()
            peer.registry.update_run(is_confirmed=self._observer.shell.node.ending.is_final)
        peer.registry.update_run(num_orders=len(peer.orders.orders) if peer.orders else 0)
        with self._warning_once("cannot write the members file"):
            await asyncio.to_thread(self._save, peer.registry.file(is_running))

    def _listed(self, invites: Sequence[InviteEntry]) -> InvitesListed:
        """Lists the personal invites: who has joined with each, and which are unused."""
        members, orders = self._peer.registry.entries.values(), self._peer.orders
        named = [each for each in invites if each.name not in ("", DEFAULT_INVITE, RELAY_INVITE)]
        names, used = {each.key: each.name for each in named}, {each.invite for each in members}
        usable = [
            each
            for each in named
            if each.expires_at > time.time() and not (orders and is_closed(orders, each.key))
        ]
        return InvitesListed(
            {PeerId(each.peer): names[each.invite] for each in members if each.invite in names},
            tuple(
                each.name for each in usable if each.key not in used and each.name != OWNER_INVITE
            ),
        )

    async def _take_orders(self, log: OrderLog) -> None:
        issued = await asyncio.to_thread(self._peer.options.owner_files.issued)
        new = tuple(set(issued).difference(log.orders))
        if new and self._observer:
            await self._observer.keep_state_before([o for o in new if o not in self._passed_on])
            self._passed_on = new
            self._observer.shell.take_orders(new)
            return
        for order in new:
            log.add(order)

    def _save(self, members: MembersFile) -> None:
        with self._saving:  # a write whose caller was cancelled may still be running
            write_members(self._peer.options.directory, members)

    @contextmanager
    def _warning_once(self, what: str) -> Iterator[None]:
        """Logs a disk error once, so that the first peer goes on serving."""
        try:
            yield
        except (OSError, P2PDilocoError) as error:
            if what not in self._failing:
                logger.warning("%s: %s", what, error)
            self._failing.add(what)
        else:
            self._failing.discard(what)
