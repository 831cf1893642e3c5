"""Spreads the owner's orders to peers whose logs lack them."""

from collections.abc import Iterable, Sequence
from itertools import accumulate

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.actions import SaveOrders
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.orders import ORDER_BYTES_MAX, Order
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import ORDERS_AT_ONCE, Heartbeat, Ordered


def take(node: CoreState, orders: Iterable[Order]) -> None:
    """Adds orders to our log, and passes on the new ones. Raises PeerError for a forged order."""
    if node.orders is None:
        raise PeerError("an order in a run that takes none")
    new: list[Order] = []
    try:
        new.extend(order for order in orders if node.orders.add(order))
    finally:
        if new:
            _announce(node, new)


def heartbeat(node: CoreState, sender: PeerId, message: Heartbeat) -> None:
    """Sends a peer the orders that its heartbeat shows it to lack."""
    log = node.orders
    (length, checksum) = message.orders or (0, 0)
    if log is None or length > len(log.orders) or checksum == log.checksum or not log.orders:
        return
    missing = log.after(length, checksum)
    if missing is None:  # We cannot tell which orders it lacks, so we start at a random one.
        start = node.rng.randrange(len(log.orders))
        missing = log.orders[start:] + log.orders[:start]
    node.send(sender, _message(missing))


def drop_revoked(node: CoreState) -> None:
    """Drops revoked keys from the view.

    The keys of a revoked invite need not be dropped. The shell refuses them, so they time out.
    """
    for peer in [peer for peer in node.membership.members if node.is_revoked(peer)]:
        node.membership.drop(peer)


def _announce(node: CoreState, new: Sequence[Order]) -> None:
    """Saves and logs new orders, and sends them to a few peers."""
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
