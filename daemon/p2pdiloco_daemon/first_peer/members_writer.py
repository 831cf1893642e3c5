"""Keeps the members file current, for the owner's commands."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Sequence

from p2pdiloco.protocol.events import InvitesListed
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_daemon.first_peer.context import FirstPeer
from p2pdiloco_daemon.first_peer.directory import Outage
from p2pdiloco_daemon.first_peer.members_file import WRITE_PERIOD_S, MembersFile, write_members
from p2pdiloco_daemon.first_peer.observer import Observer
from p2pdiloco_daemon.first_peer.owner_files import (
    DEFAULT_INVITE,
    OWNER_INVITE,
    RELAY_INVITE,
    InviteEntry,
    is_closed,
)


class MembersWriter:
    def __init__(self, peer: FirstPeer, observer: Observer | None) -> None:
        self._peer, self._observer = peer, observer
        self._outage, self._saving = Outage("cannot write the members file"), threading.Lock()

    async def run(self, take_orders: Callable[[], Awaitable[None]]) -> None:
        """Writes after each look for orders, which the file counts, and when it is cancelled."""
        try:
            while True:
                await asyncio.sleep(WRITE_PERIOD_S)
                await take_orders()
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
        with self._outage:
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

    def _save(self, members: MembersFile) -> None:
        with self._saving:  # a write whose caller was cancelled may still be running
            write_members(self._peer.options.directory, members)
