"""Passes the owner's orders on from a first peer that runs no node, and so hears no heartbeats."""

import asyncio
import logging
import random

from p2pdiloco.protocol import wire
from p2pdiloco.protocol.membership import FANOUT
from p2pdiloco.protocol.orders import OrderLog
from p2pdiloco_bootstrap.discovery import Discovery
from p2pdiloco_daemon.background_tasks import LEARNER_ROLE
from p2pdiloco_daemon.first_peer.context import FirstPeer
from p2pdiloco_daemon.shell import Expected, reason_of

ROUND_S = 5.0

logger = logging.getLogger(__name__)


async def carry_orders(peer: FirstPeer, discovery: Discovery, log: OrderLog) -> None:
    """Gives the log to a few members at a time until all have had it. They pass it on, too."""
    checksums: dict[str, int] = {}

    async def deliver(member: str) -> None:
        orders, checksum = list(log.orders), log.checksum
        try:
            for order in reversed(orders):
                await peer.exchange.send(member, wire.pack(wire.Ordered((order,))))
        except Expected as error:
            logger.debug("the orders did not reach %s: %s", member, error)
        else:
            checksums[member] = checksum
            peer.book.update(member, num_orders=len(orders))

    while True:
        await asyncio.sleep(ROUND_S)
        if not log.orders:
            continue
        try:
            found = [m.peer for m in await discovery.members() if LEARNER_ROLE in m.roles]
        except Expected as error:
            logger.warning("cannot look for members to give orders to: %s", reason_of(error))
            continue
        checksums = {member: checksums.get(member, 0) for member in found}
        lacking = [member for member in found if checksums[member] != log.checksum]
        async with asyncio.TaskGroup() as tasks:
            for member in random.sample(lacking, min(FANOUT, len(lacking))):
                tasks.create_task(deliver(member), name=f"orders to {member}")
