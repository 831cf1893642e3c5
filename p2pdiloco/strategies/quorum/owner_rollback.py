"""Carries out the owner's rollback, which outranks every lineage.

The order names a target record for each fragment. To obey it, a head must be that record, or have
been made in the order's epoch. Any other head is reverted until one that obeys has replaced it,
however long that takes. All this follows from the order and the chain alone, so nothing else needs
saving for a restart.

The learner receives all fragments together, once they all obey. Until then the node takes no part
in rounds, because what its learner trains on a half-restored model must not be merged.
"""

from collections.abc import Callable, Sequence

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import DropContribution
from p2pdiloco.protocol.learning.learner import hand_over
from p2pdiloco.protocol.register import Revert, RevertCause
from p2pdiloco.protocol.signed.lineage import Record, describe
from p2pdiloco.protocol.signed.orders import Order, Target, targets_of
from p2pdiloco.protocol.wire import head_of
from p2pdiloco.strategies.quorum import contributor
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

GOING_BACK = "the owner has ordered a rollback"


class OwnerRollback:
    """Calls `revert` for each fragment that does not obey the order."""

    def __init__(self, node: QuorumState, revert: Callable[[QuorumRegister, Revert], None]) -> None:
        self.node = node
        self._revert = revert
        self._order = node.rollback
        self._stale: set[int] = set()
        """The fragments that have not been reverted since the order arrived.

        Even a fragment that is at its target is reverted, so that the learner's values and the
        error buffer start afresh.
        """

    def follow(self) -> None:
        """Reverts the fragments that do not obey, and restores the learner once they all do."""
        node = self.node
        if node.rollback is None:
            return
        if node.rollback is not self._order:
            self._take(node.rollback)
        was_going_back = bool(node.going_back)
        for register in node.registers:
            if register.chain and not register.pursuit:
                self._review(register)
        if was_going_back and not node.going_back:
            node.note(f"this node has gone back to the version in the owner's order {node.epoch}")
            for register in node.registers:
                if register.chain and not register.pursuit:
                    hand_over(node, register)

    def _take(self, order: Order) -> None:
        """Starts on a new rollback, and withdraws our offers to open rounds."""
        node = self.node
        self._order = order
        self._stale = {r.index for r in node.registers if r.chain or r.pursuit}
        node.going_back = set(self._stale)
        node.end.forget_agreement()
        for register in node.registers:
            if register.offer:
                node.do(DropContribution(register.index))
                failed = events.ContributionFailed(register.offer.round, GOING_BACK)
                contributor.failed(node, failed)

    def _review(self, register: QuorumRegister) -> None:
        """Reverts the fragment if it has to go back, or notes that it has arrived."""
        node = self.node
        p = register.index
        is_reverting = register.revert is not None and register.revert.cause is RevertCause.ORDERED
        if p in self._stale or not (is_reverting or _obeys(node, register)):
            self._stale.discard(p)
            node.going_back.add(p)
            node.note(f"fragment {p} goes back to v{_target(node, p).version}: {GOING_BACK}")
            self._revert(register, Revert(1, GOING_BACK, deadline=None, cause=RevertCause.ORDERED))
        elif not is_reverting:
            node.going_back.discard(p)


def ordered_part(
    node: QuorumState, fragment: int, records: tuple[Record, ...]
) -> tuple[Record, ...] | None:
    """Returns the part of a donor's records that obeys the owner's rollback, or None if none does.

    Records of an earlier epoch are cut off after the target, which they must contain.
    """
    if node.rollback is None:
        return None if records and records[-1].epoch else records
    target = _target(node, fragment)
    if records and records[-1].epoch == node.epoch:
        return None if _passes_by(records, target) else records
    until = tuple(record for record in records if record.version <= target.version)
    return until if until and until[-1].digest == target.digest else None


def check_epoch(node: QuorumState, parent: Record | None, record: Record) -> None:
    """Raises PeerError unless the record's epoch follows from its parent and the owner's orders.

    A record must keep its parent's epoch, or begin the epoch of a rollback whose target is its
    parent. If that order has not reached us yet, the record is not judged here, and is not
    followed.
    """
    if parent and parent.epoch > record.epoch:
        raise PeerError(f"{describe(record)} goes back behind a rollback")
    orders = node.orders.orders if record.epoch else ()
    numbered = [order for order in orders if order.number == record.epoch]
    if not numbered:
        return
    targets = [t for order in numbered for t in targets_of(order)[record.fragment :][:1]]
    if parent and parent.epoch < record.epoch:
        is_backed = (parent.version, parent.digest) in targets
    else:
        is_backed = any(not _passes_by([record], t) and t.version < record.version for t in targets)
    if not is_backed:
        raise PeerError(f"{describe(record)} does not descend from a state that the owner named")


def _obeys(node: QuorumState, register: QuorumRegister) -> bool:
    chain = register.chain
    target = _target(node, register.index)
    assert chain
    is_elsewhere = chain.digest_at(target.version) not in (None, target.digest)
    return node.obeys(register.index, head_of(chain)) and not is_elsewhere


def _passes_by(records: Sequence[Record], target: Target) -> bool:
    """Returns whether the records show their lineage to differ from the target."""
    return any(r.version == target.version + 1 and r.parent != target.digest for r in records)


def _target(node: QuorumState, fragment: int) -> Target:
    return targets_of(node.rollback)[fragment]
