"""Claims the owner's relays, and keeps the addresses in the bootstrap peer's invites current.

An `Audience` has this peer's addresses, and says who can reach them. New invites are printed when
those addresses change.

An invite also names `contacts`: members through which a newcomer can join while this peer is off.
Invites from before anybody has joined have none, so those that stay unused are renewed once.
"""

import asyncio
import logging
import time
from collections.abc import Mapping
from contextlib import suppress

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_daemon.network.audience import Audience, present_audience, wait_for_audience
from p2pdiloco_daemon.network.relay_claims import claim
from p2pdiloco_daemon.owner.bootstrap_peer import messages
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    DEFAULT_INVITE,
    INVITE_DAYS,
    RELAY_INVITE,
    is_closed,
)
from p2pdiloco_daemon.system.terminal import print_event

POLL_S = 2.0
"""How often the host is asked for its addresses."""
STEADY_S = 15.0
"""A change is reported once it has lasted this long, so that a relay's restart goes unnoticed."""
LATE_S = 600.0
"""An invite is printed again if it is still unused this long after the first friend has joined."""
RENEW_TIMEOUT_S = 3.0
"""The time limit for renewing invites, which a peer that stops waits for."""

logger = logging.getLogger(__name__)


class InviteAddresses:
    """Tracks the addresses at which newcomers reach the bootstrap peer."""

    def __init__(self, peer: BootstrapPeer) -> None:
        self.peer = peer
        """The parts of the node, which are replaced when the run has been signed."""
        self._audience: Audience | None = None
        self._is_known = asyncio.Event()
        self._has_renewed = False

    async def keep(self, host: Host) -> None:
        """Claims the relays, and polls this peer's addresses until cancelled.

        Raises UserError if a relay refuses the run.
        """
        options = self.peer.options
        async with asyncio.TaskGroup() as tasks:
            for ticket in options.relays:
                invite = await self._invite(RELAY_INVITE, ticket.addresses[:1])
                tasks.create_task(claim(host, ticket, invite), name="claim")
            if options.only_shows_result:  # No newcomer will come, so no relay is waited for.
                self._record_audience(host, await present_audience(host))
            elif self._audience is None:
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
        """Returns the invites to print, by name. A program gets them as events."""
        names = self.peer.options.invitees
        invites = {name: await self._invite(name, audience.addresses) for name in names}
        _print_events(invites)
        return invites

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
                words = messages.new_invite(self.peer.options, await self.invites(told), told)
                with suppress(OSError):  # The terminal is gone; `p2pdiloco invite` still works.
                    self.peer.options.say(words)
            was_outdated = is_outdated

    async def renew_when_late(self, printed: Mapping[str, str]) -> None:
        """Renews the invites that are still unused `LATE_S` after the run has got a contact."""
        files = self.peer.options.owner_files
        while self._to_renew(printed):
            await asyncio.sleep(STEADY_S)
            with suppress(UserError, StoreError):  # `renew_unused` reports these at the stop.
                if await asyncio.to_thread(files.contacts):
                    await asyncio.sleep(LATE_S)
                    await self.renew_unused(printed)

    async def renew_unused(self, printed: Mapping[str, str]) -> None:
        """Prints the unused invites once more, if the members file now has contacts for them."""
        options = self.peer.options
        addresses = self.peer.registry.run.addresses
        names = self._to_renew(printed)
        if not names:
            return
        try:
            async with asyncio.timeout(RENEW_TIMEOUT_S):
                if not await asyncio.to_thread(options.owner_files.contacts):
                    return
                renewed = {name: await self._invite(name, addresses) for name in names}
        except (UserError, StoreError, TimeoutError) as error:
            reason = str(error) or "the disk is too slow"
            logger.warning("the unused invites cannot be renewed: %s", reason)
            return
        self._has_renewed = True
        _print_events(renewed)
        with suppress(OSError):  # The terminal is gone.
            options.say(messages.renewed_invites(options, renewed))

    def _to_renew(self, printed: Mapping[str, str]) -> list[str]:
        """Returns the names of the unused invites that were only ever printed without contacts."""
        if self._has_renewed or self.peer.registry.run.is_finished:
            return []
        unused = self._unused(printed)
        return [name for name, invite in unused.items() if not read_invite(invite).contacts]

    def _unused(self, invites: Mapping[str, str]) -> dict[str, str]:
        """Returns the personal invites that nobody has joined with, and that are not revoked."""
        used = {entry.invite for entry in self.peer.registry.entries.values()}
        orders = self.peer.orders
        unused = {}
        for name, text in invites.items():
            grant = read_invite(text).grant
            if name == DEFAULT_INVITE or grant.invite in used:
                continue
            if not is_closed(orders, grant.invite):
                unused[name] = text
        return unused

    def _record_audience(self, host: Host, audience: Audience) -> None:
        """Records the current addresses and connected relays in the registry."""
        self._audience = audience
        registry = self.peer.registry
        narrow = None if audience.is_open else audience.words
        registry.update_run(addresses=audience.addresses, narrow_audience=narrow)
        registry.take_relays(host.connected_relays())
        self._is_known.set()

    async def _invite(self, name: str, addresses: tuple[str, ...]) -> str:
        options = self.peer.options
        expires_at = int(time.time()) + INVITE_DAYS * 86400
        make = options.owner_files.default_invite
        return await asyncio.to_thread(make, options.owner, addresses, expires_at, name)


def _print_events(invites: Mapping[str, str]) -> None:
    for name, invite in invites.items():
        print_event("invite", name=name, invite=invite)
