"""Closes connections that are dead or needlessly relayed.

When this machine loses an address, as on a change of network, p2pd takes 40 seconds to notice that
its connections are dead. And it never dials a connected peer, so a relayed connection stays relayed
even if a direct one is possible.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence

from p2pdiloco.display import short_id
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.libp2p import interfaces
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.membership import addresses as multiaddrs

logger = logging.getLogger(__name__)

POLL_S = 2.0
"""The interval between polls of interfaces and connections, which take a millisecond."""

PING_TIMEOUT_S = 3.0
"""A connection counts as dead if a ping takes this long, plus a few round trips."""

DIRECT_RETRY_S = (20.0, 600.0)
"""The first and the longest delay before another direct dial.

A dial may fail by chance and is worth repeating, but each attempt interrupts the relayed transfers.
"""


async def close_dead_links(
    control: P2pdClient, test: Callable[[str], Coroutine[None, None, None]]
) -> None:
    """Tests the connection to each peer whenever this machine loses an address."""
    before: set[str] = set()
    while True:
        try:
            now = {str(each.ip) for each in interfaces.local_interfaces()}
            lost = before - now
            before = now
            if lost:
                logger.info("this machine lost its address %s", ", ".join(sorted(lost)))
                async with asyncio.TaskGroup() as tasks:
                    for peer in await control.connections():
                        tasks.create_task(test(peer), name="is it dead")
        except* OSError as errors:  # No file can be opened, or p2pd is gone; see `Host.watch`.
            logger.debug("cannot look after connections: %s", errors.exceptions[0])
        await asyncio.sleep(POLL_S)


async def close_if_dead(control: P2pdClient, round_trips: RoundTrips, peer: str) -> None:
    """Disconnects a peer that does not answer a ping.

    p2pd would keep a dead connection for 40 s, and prefer it to a relayed one that works.
    """
    if not await round_trips.ping(control, peer, round_trips.timeout_s(peer, PING_TIMEOUT_S)):
        await control.disconnect(peer)


async def replace_relayed_links(
    control: P2pdClient,
    addresses_of: Callable[[str], Sequence[str]],
    connect: Callable[[str], Awaitable[None]],
) -> None:
    """Keeps replacing circuits with direct connections, to peers that are public or on our VPN.

    Tunnelled connections are left alone, since a tunnel finds such paths by itself.
    """
    tries = Backoff(*DIRECT_RETRY_S)
    while True:
        await asyncio.sleep(POLL_S)
        now = asyncio.get_running_loop().time()
        try:
            connected = await control.connections()
            relayed = [peer for peer in connected if multiaddrs.only_circuits(connected[peer])]
            if not relayed:
                continue
            our_addresses = await control.addresses()
            our_interfaces = interfaces.local_interfaces()
            for peer in relayed:
                theirs = addresses_of(peer)
                is_near = interfaces.shares_private_network(theirs, our_addresses, our_interfaces)
                if tries.over(PeerId(peer), now) and (is_near or _is_dialable(theirs)):
                    tries.begin(PeerId(peer), now)
                    logger.info("dialing %s, instead of its relay", short_id(peer))
                    await control.disconnect(peer)
                    await connect(peer)
        except OSError as error:
            logger.debug("no direct connection: %s", error)


def _is_dialable(addresses: Sequence[str]) -> bool:
    """Whether a peer with these addresses needs no relay."""
    is_public = any(map(multiaddrs.is_public, addresses))
    return is_public and not any(map(multiaddrs.is_relayed, addresses))
