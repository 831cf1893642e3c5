"""Claims the owner's relays, and keeps the addresses in the bootstrap peer's invites current."""

import asyncio
import logging
import time
from collections.abc import Mapping
from contextlib import suppress
from math import inf

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership.contacts import Contact
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.bootstrap_peer import messages
from p2pdiloco_daemon.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.bootstrap_peer.owner_files import (
    DEFAULT_INVITE,
    INVITE_DAYS,
    RELAY_INVITE,
    is_closed,
)
from p2pdiloco_daemon.peers.audience import Audience, present_audience, wait_for_audience
from p2pdiloco_daemon.relay.claims import claim

POLL_S = 2.0
"""How often the host is asked for its addresses."""
STEADY_S = 15.0
"""A change is reported once it has lasted this long, so that a relay's restart goes unnoticed."""
LATE_S = 600.0
"""An invite is printed again if it is still unused this long after the first friend has joined."""

logger = logging.getLogger(__name__)


class InviteAddresses:
    """Tracks the addresses at which newcomers reach the bootstrap peer."""

    def __init__(self, peer: BootstrapPeer) -> None:
        self._peer = peer
        self._audience: Audience | None = None
        self._is_known = asyncio.Event()

    async def keep(self, host: Host) -> None:
        """Claims the relays, and polls this peer's addresses until cancelled.

        Raises UserError if a relay refuses the run.
        """
        options = self._peer.options
        async with asyncio.TaskGroup() as tasks:
            for ticket in options.relays:
                invite = await self._invite(RELAY_INVITE, ticket.addresses[:1])
                tasks.create_task(claim(host, ticket, invite), name="claim")
            if self._audience is None:
                relays = [ticket.peer for ticket in options.relays]
                self._record_audience(host, await wait_for_audience(host, options.say, relays))
            while True:
                await asyncio.sleep(POLL_S)
                with suppress(OSError):  # p2pd hangs or is gone, which `Host.watch` reports.
                    self._record_audience(host, await present_audience(host))

    async def first_audience(self) -> Audience:
        """Waits until the router or the relays could answer, and returns who can reach this
        peer."""
        await self._is_known.wait()
        assert self._audience
        return self._audience

    async def invites(self, audience: Audience) -> dict[str, str]:
        """Returns the invites to print, by name."""
        names = self._peer.options.invitees
        return {name: await self._invite(name, audience.addresses) for name in names}

    async def tell_of_changes(self, told: Audience) -> None:
        """Prints new invites whenever the printed addresses are outdated in two polls in a row."""
        was_outdated = False
        while True:
            await asyncio.sleep(STEADY_S)
            assert self._audience
            is_outdated = self._audience.outdates(told)
            if is_outdated and was_outdated:
                told = self._audience
                is_outdated = False
                words = messages.new_invite(self._peer.options, await self.invites(told), told)
                with suppress(OSError):  # The terminal is gone; `p2pdiloco invite` still works.
                    self._peer.options.say(words)
            was_outdated = is_outdated

    async def renew_unused(self, printed: Mapping[str, str]) -> None:
        """Prints the unused invites once more, if they have no contacts and could now have some.

        That happens after `LATE_S`, or when this peer stops. The new invites are prepared ahead, so
        that stopping waits for no disk.
        """
        if any(read_invite(invite).contacts for invite in printed.values()):
            return
        options = self._peer.options
        now = asyncio.get_running_loop().time
        print_at = inf
        named: set[Contact] = set()
        renewed: dict[str, str] = {}
        try:
            while now() < print_at and (unused := self._unused(printed)):
                contacts = set(await asyncio.to_thread(options.owner_files.contacts))
                if not contacts:
                    print_at = inf
                elif contacts != named:
                    addresses = self._peer.registry.run.addresses
                    renewed = {name: await self._invite(name, addresses) for name in unused}
                    print_at = min(print_at, now() + LATE_S)
                named = contacts
                await asyncio.sleep(POLL_S)
        except (UserError, StoreError) as error:
            logger.warning("the unused invites cannot be renewed: %s", error)
        finally:
            unused = self._unused(renewed)
            if named and unused and not self._peer.registry.run.is_finished:
                with suppress(OSError):  # The terminal is gone.
                    options.say(messages.renewed_invites(unused))

    def _unused(self, invites: Mapping[str, str]) -> dict[str, str]:
        """Returns the personal invites that nobody has joined with, and that are not revoked."""
        used = {entry.invite for entry in self._peer.registry.entries.values()}
        orders = self._peer.orders
        unused = {}
        for name, text in invites.items():
            grant = read_invite(text).grant
            if grant is None or name == DEFAULT_INVITE or grant.invite in used:
                continue
            if not (orders and is_closed(orders, grant.invite)):
                unused[name] = text
        return unused

    def _record_audience(self, host: Host, audience: Audience) -> None:
        """Records the current addresses and connected relays in the registry."""
        self._audience = audience
        registry = self._peer.registry
        relays = host.connected_relays()
        narrow = None if audience.is_open else audience.words
        registry.update_run(addresses=audience.addresses, relays=relays, narrow_audience=narrow)
        for relay in relays:  # A relay sends no heartbeats, so its connection counts as news.
            registry.update(relay, name="relay", last_seen=time.time())
        self._is_known.set()

    async def _invite(self, name: str, addresses: tuple[str, ...]) -> str:
        options = self._peer.options
        expires_at = int(time.time()) + INVITE_DAYS * 86400
        make = options.owner_files.default_invite
        return await asyncio.to_thread(make, options.owner, addresses, expires_at, name)
