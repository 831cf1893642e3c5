"""Closes connections that are dead or needlessly relayed.

When this machine loses an address, as on a change of network, p2pd takes 40 seconds to notice that
its connections are dead. And it never dials a connected peer, so a relayed connection stays relayed
even if a direct one is possible.
"""

import asyncio
import ipaddress
import logging
import socket
from collections.abc import Awaitable, Callable, Sequence

import psutil

from p2pdiloco.display import short_id
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.libp2p.control import P2pdClient
from p2pdiloco_bootstrap.membership import addresses as multiaddrs

log = logging.getLogger(__name__)

POLL_S = 2.0
"""The interval between polls of interfaces and connections, which take a millisecond."""

DIRECT_RETRY_S = (20.0, 600.0)
"""The first and longest delay before another direct dial. A dial may fail by chance, but each
attempt interrupts the relayed transfers."""


def local_addresses() -> frozenset[str]:
    """Returns the IP addresses at which peers may know this machine, or raises OSError."""
    found = (a for each in psutil.net_if_addrs().values() for a in each)
    texts = (a.address for a in found if a.family in (socket.AF_INET, socket.AF_INET6))
    return frozenset(text for text in texts if not _is_link_scoped(text))


async def close_dead_links(control: P2pdClient) -> None:
    """Disconnects from all peers whenever this machine loses an address."""
    before: frozenset[str] = frozenset()
    while True:
        try:
            now = local_addresses()
            lost, before = before - now, now
            if lost:
                log.info("this machine lost its address %s: dialing anew", ", ".join(sorted(lost)))
                for peer in await control.connections():
                    await control.disconnect(peer)
        except OSError as error:  # no file can be opened, or p2pd is gone, which `Host.watch` tells
            log.debug("cannot look after connections: %s", error)
        await asyncio.sleep(POLL_S)


async def replace_relayed_links(
    control: P2pdClient,
    addresses_of: Callable[[str], Sequence[str]],
    connect: Callable[[str], Awaitable[None]],
) -> None:
    """Keeps replacing relayed connections to peers that announce a public address."""
    tries = Backoff(*DIRECT_RETRY_S)
    while True:
        await asyncio.sleep(POLL_S)
        now = asyncio.get_running_loop().time()
        try:
            for peer, found in (await control.connections()).items():
                relayed = all(multiaddrs.is_relayed(address) for address in found)
                is_due = relayed and tries.over(PeerId(peer), now)
                if is_due and _can_be_dialed(addresses_of(peer)):
                    tries.begin(PeerId(peer), now)
                    log.info("dialing %s, instead of its relay", short_id(peer))
                    await control.disconnect(peer)
                    await connect(peer)
        except OSError as error:
            log.debug("no direct connection: %s", error)


def _can_be_dialed(addresses: Sequence[str]) -> bool:
    """Whether a peer with these addresses needs no relay."""
    return any(multiaddrs.is_public(address) for address in addresses) and not any(
        multiaddrs.is_relayed(address) for address in addresses
    )


def _is_link_scoped(text: str) -> bool:
    """Whether it is loopback or link-local; the latter come and go with containers."""
    address = ipaddress.ip_address(text.partition("%")[0])
    return address.is_loopback or address.is_link_local
