"""Says which lineages the owner's newest rollback allows.

A rollback is an order that names a *target* state for each fragment. Every merge record carries
the number of the rollback under which it was made, which is called its `epoch` and has nothing to
do with passes over the data. `strategies/quorum/reverts.py` takes a node back to the targets.
"""

from p2pdiloco.protocol.signed.orders import Order, targets_of
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Head


def newest(node: CoreState) -> Order | None:
    """Returns the owner's newest rollback, if it is valid for this run."""
    order = node.orders.rollback if node.config.is_robust else None
    return order if order and len(targets_of(order)) == len(node.registers) else None


def epoch(node: CoreState) -> int:
    """Returns the number of the newest rollback, which new merges carry; 0 before any."""
    order = newest(node)
    return order.number if order else 0


def allows(node: CoreState, fragment: int, head: Head) -> bool:
    """Returns whether the owner's newest rollback allows a lineage with this head."""
    order = newest(node)
    if order is None:
        return not head.epoch
    # The target itself was merged before the order, and so still has an earlier epoch.
    return head.epoch == order.number or head.digest == targets_of(order)[fragment].digest
