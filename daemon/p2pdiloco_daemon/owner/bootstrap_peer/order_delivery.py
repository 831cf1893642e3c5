"""Brings the orders that the owner's commands have written to the members.

Usually the `OrderWatcher` hands them to the core, which gossips them. They are sent straight to
members in two cases: the bootstrap peer does not follow the merges (`carry_orders`), or an owner's
command runs while the bootstrap peer is down (`deliver_once`).
"""

import asyncio
import logging
import random
from collections.abc import Mapping, Sequence
from contextlib import suppress

from p2pdiloco.protocol import wire
from p2pdiloco.protocol.membership import FANOUT
from p2pdiloco.protocol.signed.orders import Order, OrderLog
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.certificate import bootstrap_peer_certificate
from p2pdiloco_bootstrap.membership.gate import Gate, HeldRun
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import Outage
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.bootstrap_peer.observer import Observer
from p2pdiloco_daemon.storage.node_directory import PEER_KEY
from p2pdiloco_daemon.training.shell.interface import Expected, reason_of
from p2pdiloco_daemon.training.shell.periodic import LEARNER_ROLE

ROUND_S = 5.0
"""The time between two searches for members that lack orders."""
RECIPIENTS_MAX = 16
"""A command sends its orders to at most this many members, and gossip reaches the rest."""
DELIVERY_TIMEOUT_S = 20.0
"""The time limit for sending all orders to one member."""

logger = logging.getLogger(__name__)


class OrderWatcher:
    """Reads the file of issued orders. Without an observer, it adds them to the log itself."""

    def __init__(self, peer: BootstrapPeer, observer: Observer | None) -> None:
        self._peer = peer
        self._observer = observer
        self._outage = Outage("cannot read the owner's orders")
        self._passed_on: tuple[Order, ...] = ()
        """The orders last given to the core. They still look new until the core has handled
        them."""

    async def poll(self) -> None:
        """Passes on any new orders. A failure to read them is logged, not raised."""
        with self._outage:
            await self._take_orders(self._peer.orders)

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


def bootstrap_peer_gate(files: OwnerFiles, owner: Identity, orders: OrderLog) -> Gate:
    """Returns the bootstrap peer's admission gate. Blocks."""
    identity = Identity.load_or_create(files.directory / PEER_KEY)
    certificate = bootstrap_peer_certificate(owner, files.run.membership_id, identity.peer_id)
    gate = Gate(identity, files.run.owner, certificate, orders)
    if isinstance(files.run, SignedSpec):
        gate.hold(HeldRun(files.run.run_id, files.run.generation))
    return gate


async def carry_orders(peer: BootstrapPeer, discovery: Discovery, log: OrderLog) -> None:
    """Keeps sending the orders to a few members at a time, choosing those that lack them."""
    checksums: dict[str, int] = {}  # By member, the checksum of the log that it was last sent.
    while True:
        await asyncio.sleep(ROUND_S)
        try:
            found = await _learners(discovery)
        except Expected as error:
            logger.warning("cannot look for members: %s", reason_of(error))
            continue
        peer.registry.take_addresses(found.values())
        checksums = {member: checksums.get(member, 0) for member in found}
        lacking = [member for member in found if checksums[member] != log.checksum]
        checksum = log.checksum
        num_orders = len(log.orders)
        chosen = random.sample(lacking, min(FANOUT, len(lacking)))
        for member in await _deliver(peer.exchange, chosen, log):
            checksums[member] = checksum
            peer.registry.update(member, num_orders=num_orders)


async def deliver_once(
    files: OwnerFiles, owner: Identity, log: OrderLog, addresses: Sequence[str]
) -> list[str]:
    """Sends the orders under the bootstrap peer's id, and returns the members that took them.

    The caller must have locked the directory.
    """
    options = HostOptions(
        identity_path=files.directory / PEER_KEY,
        bootstraps=tuple(addresses),
        reachability="private",
        upnp=False,  # This host only dials out.
        tunnel_relays=files.read().relays,
        tunnel="on",  # This host stands in for the bootstrap peer, which had a tunnel too.
        gate=bootstrap_peer_gate(files, owner, log),
    )
    async with open_host(options) as host:
        members = [status.peer for status in host.bootstraps() if status.connected]
        with suppress(*Expected):
            members += await _learners(Discovery(host, files.signed.membership_id))
        chosen = list(dict.fromkeys(members))[:RECIPIENTS_MAX]
        return await _deliver(Exchange(host.session(), Traffic()), chosen, log)


async def _learners(discovery: Discovery) -> Mapping[str, tuple[str, ...]]:
    """Returns the addresses of the members that train, by peer id."""
    return {m.peer: m.addresses for m in await discovery.members() if LEARNER_ROLE in m.roles}


async def _deliver(exchange: Exchange, members: Sequence[str], log: OrderLog) -> list[str]:
    """Sends all orders, newest first, to each member. Returns the members that were reached."""
    messages = [wire.pack(wire.Ordered((order,))) for order in reversed(log.orders)]
    reached = []

    async def deliver(member: str) -> None:
        try:
            async with asyncio.timeout(DELIVERY_TIMEOUT_S):
                for message in messages:
                    await exchange.send(member, message)
        except Expected as error:
            logger.debug("the orders did not reach %s: %s", member, error)
        else:
            reached.append(member)

    async with asyncio.TaskGroup() as tasks:
        for member in members:
            tasks.create_task(deliver(member), name=f"orders to {member}")
    return reached
