"""Checks the merge records that peers send, before any of them is followed."""

from collections.abc import Sequence

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import order_gossip
from p2pdiloco.protocol.signed.lineage import Chain, Record, describe
from p2pdiloco.protocol.signed.orders import Amendment, applies_to
from p2pdiloco.protocol.trust.merge_limits import validation_error
from p2pdiloco.strategies.quorum.auditor import Auditor
from p2pdiloco.strategies.quorum.owner_rollback import check_epoch
from p2pdiloco.strategies.quorum.state import QuorumState

SIGNATURES_MAX = 512
"""The most contributors' signatures that are checked in one page of records, which takes 60 ms.

The records with the most tokens are checked first.
"""


def check_new(auditor: Auditor, chain: Chain | None, records: Sequence[Record]) -> None:
    """Raises PeerError unless the signed, consecutive `records` obey the run's limits and orders.

    A record that is invalid regardless of its parent also proves its synchronizer faulty.
    """
    node = auditor.node
    new = [r for r in records if not chain or chain.digest_at(r.version) != r.digest]
    if node.config.is_robust:
        _check_each(auditor, new)
    node.trust.check_records(new)
    before = chain.record(new[0].version - 1) if chain and new else None
    for record in new:
        parent = before if before and before.digest == record.parent else None
        check_epoch(node, parent, record)
        _check_amendment(node, parent, record)
        if parent or record.version == 1:
            node.trust.check_successor(parent, record)
        before = record
    if chain and new and new[0].parent == chain.digest:
        _remember_successor(node, new)


def _remember_successor(node: QuorumState, new: Sequence[Record]) -> None:
    """Remembers a witnessed merge that follows our head, in case it cannot be fetched.

    Only the newest witnessed record has had its witnesses verified, so no other is remembered.
    """
    if new[0].witnesses and not any(record.witnesses for record in new[1:]):
        node.registers[new[0].fragment].successor = new[0]


def _check_each(auditor: Auditor, records: Sequence[Record]) -> None:
    """Checks each record by itself, and convicts the synchronizer of an invalid one."""
    node = auditor.node
    budget = SIGNATURES_MAX
    for record in sorted(records, key=lambda r: -r.tokens):
        budget -= len(record.contributors)
        signer = node.signer if budget >= 0 else None
        flaw = validation_error(record, node.config, signer)
        if flaw:
            auditor.convict(record, flaw)
            raise PeerError(f"a false merge record: {flaw}")


def _check_amendment(node: QuorumState, parent: Record | None, record: Record) -> None:
    """Raises PeerError unless the record's amendment is valid. A new one enters our log."""
    order = record.amendment
    earlier = parent.amendment if parent else None
    if earlier and (not order or order.rank < earlier.rank):
        raise PeerError(f"{describe(record)} goes back behind an amendment")
    if order and order != earlier:
        order_gossip.take(node, [order])
        is_amendment = isinstance(order.body, Amendment)
        if not (is_amendment and applies_to(order, record.version, record.epoch)):
            raise PeerError(f"{describe(record)} names an order that does not apply to it")
