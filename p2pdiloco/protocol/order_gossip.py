"""Spreads the owner's orders to peers that lack them.

A node pushes each new order to a few peers. Its heartbeats also carry the length and checksum of
its log of orders, so that the others can send what it has missed.
"""

from collections.abc import Iterable, Sequence
from itertools import accumulate

from p2pdiloco.protocol.actions import SaveOrders
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import ORDER_BYTES_MAX, Order
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import ORDERS_AT_ONCE, Heartbeat, Ordered


def take(node: CoreState, orders: Iterable[Order]) -> None:
    """Adds orders to our log, and passes on the new ones. Raises PeerError for a forged order."""
    new: list[Order] = []
    try:
        # If an order is forged, `new` keeps the valid ones before it, and they are still announced.
        new.extend(order for order in orders if node.orders.add(order))
    finally:
        if new:
            _announce(node, new)


def heartbeat(node: CoreState, sender: PeerId, message: Heartbeat) -> None:
    """Handles a peer's heartbeat, by sending that peer the orders that it lacks."""
    log = node.orders
    (length, checksum) = message.orders or (0, 0)
    # There is nothing to send if we have no orders, or the peer has more or the same ones.
    if length > len(log.orders) or checksum == log.checksum or not log.orders:
        return
    missing = log.after(length, checksum)
    if missing is None:  # We cannot tell which orders it lacks, so we start at a random one.
        start = node.rng.randrange(len(log.orders))
        missing = log.orders[start:] + log.orders[:start]
    node.send(sender, _message(missing))


def drop_revoked(node: CoreState) -> None:
    """Drops from the membership each peer that a revocation names by its own key.

    A peer that is revoked only through its invite is left to time out, because the daemon refuses
    its messages.
    """
    for peer in [peer for peer in node.membership.members if node.is_revoked(peer)]:
        node.membership.drop(peer)


def _announce(node: CoreState, new: Sequence[Order]) -> None:
    """Saves and logs new orders, drops the revoked members, and sends the orders to a few peers."""
    node.do(SaveOrders())
    for order in new:
        node.note(f"order {order.number} of the owner has arrived: {order.body.kind}")
    drop_revoked(node)
    message = _message(new)
    for peer in node.membership.audience(node.now, node.rng):
        node.send(peer, message)


def _message(orders: Sequence[Order]) -> Ordered:
    """Returns a message with as many of the orders as fit."""
    sizes = accumulate(len(order.pack()) for order in orders[:ORDERS_AT_ONCE])
    num_fitting = sum(size <= ORDER_BYTES_MAX for size in sizes)
    return Ordered(tuple(orders[: max(1, num_fitting)]))
