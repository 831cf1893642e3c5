"""Stores the owner's orders in a file, as a msgpack list that is replaced atomically.

Every order is verified when it is read, so the file needs no checksum. All calls block.
"""

import logging
from collections.abc import Iterable
from pathlib import Path

import msgpack

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import ORDERS_MAX, Order, OrderLog, unpack_order
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.membership.identity import peer_id_of, verify
from p2pdiloco_daemon.storage.files import read_small, write_whole

ORDERS_FILE = "orders.log"

logger = logging.getLogger(__name__)


def load_orders(directory: Path, signed: SignedSpec) -> OrderLog:
    """Returns the verified orders that a directory holds for this run."""
    log = empty_log(signed.membership_id, signed.owner, signed.run_id)
    add_saved_orders(log, directory)
    return log


def load_revocations(directory: Path, membership_id: str, owner: str) -> OrderLog:
    """Returns the verified revocations that a directory holds, which needs no spec."""
    log = empty_log(membership_id, owner)
    add_saved_orders(log, directory)
    return log


def add_saved_orders(log: OrderLog, directory: Path) -> None:
    """Adds the directory's orders to the log, or only its revocations if the log has no run.

    Damage is only logged, because other peers supply the missing orders.
    """
    path = directory / ORDERS_FILE
    try:
        for order in read_orders(path):
            if log.run_id or order.is_revocation:
                log.add(order)
    except PeerError as error:
        logger.warning("%s is damaged (%s); the orders are fetched from other peers", path, error)


def empty_log(membership_id: str, owner: str, run_id: str | None = None) -> OrderLog:
    """Returns a log without orders, which accepts those of `owner`, a public key in hex."""
    return OrderLog(membership_id, run_id, PeerId(peer_id_of(bytes.fromhex(owner))), verify)


def read_orders(path: Path) -> list[Order]:
    """Returns the unverified orders of a file, if it exists. Raises PeerError if it is damaged."""
    content = read_small(path) if path.exists() else None
    return [] if content is None else unpack_orders(content)


def write_orders(path: Path, orders: Iterable[Order]) -> None:
    """Saves the orders. Raises StoreError if the disk fails."""
    write_whole(path, msgpack.packb([order.pack() for order in orders]), ())


def unpack_orders(content: bytes) -> list[Order]:
    try:
        packed = msgpack.unpackb(content, max_array_len=ORDERS_MAX)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise PeerError(f"not a list of orders: {type(error).__name__}") from error
    if not isinstance(packed, list) or not all(isinstance(each, bytes) for each in packed):
        raise PeerError("not a list of orders")
    return [unpack_order(each) for each in packed]
