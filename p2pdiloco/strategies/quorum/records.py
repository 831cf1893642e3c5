"""Builds the record of a round that this node has merged, and describes records for people."""

from p2pdiloco.display import short_id
from p2pdiloco.pacing import schedule
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import sentence
from p2pdiloco.protocol.signed.lineage import CONTRIBUTORS_MAX, Chain, Record, refusal
from p2pdiloco.protocol.signed.orders import Order
from p2pdiloco.protocol.state import RoundOutcome
from p2pdiloco.strategies.quorum.round import Round
from p2pdiloco.strategies.quorum.state import QuorumState

GROUP_REFUSALS_MAX = 8
"""The most refusals for which the record of a two-stage merge has room."""
PROGRESS_MAX = 2**62


def next_amendment(node: QuorumState, chain: Chain) -> Order | None:
    """Returns the amendment under which the next version is made.

    It is never older than the head's.
    """
    known = node.orders.amendment_for(chain.version + 1)
    orders = filter(None, (known, chain.head.amendment if chain.head else None))
    return max(orders, key=lambda order: order.rank, default=None)


def record_of(node: QuorumState, chain: Chain, round_: Round, merged: events.RoundMerged) -> Record:
    """Returns the signed record of a round that this node has merged."""
    config = node.config
    parts = round_.parts
    refused = tuple(refusal(p, r) for p, r in sorted(round_.refused.items()))
    record = Record(
        run_id=config.run_id,
        fragment=round_.id.fragment,
        version=round_.id.version,
        parent=chain.digest,
        payload_digest=merged.payload_digest,
        payload_bytes=merged.payload_bytes,
        state_digest=merged.state_digest,
        contributors=parts,
        refused=refused[: GROUP_REFUSALS_MAX if round_.groups else CONTRIBUTORS_MAX],
        term=round_.id.term,
        attempt=round_.id.attempt,
        tokens_total=chain.tokens_total + sum(part.tokens for part in parts),
        reason=sentence(round_.reason),
        synchronizer=node.me,
        progress=_progress(node, chain.head, round_) if config.follows_progress else 0,
        groups=round_.group_records,
        amendment=round_.amendment,
        is_final=round_.is_final,
    )
    return node.trust.completed(record, chain, round_, merged).signed(node.signer)


def _progress(node: QuorumState, head: Record | None, round_: Round) -> int:
    """Returns the run's step count after this round.

    It advances by the steps of the learner that sets the pace. The planned period limits a false
    claim, and replaces the steps in a two-stage round, whose groups report only sums.
    """
    period = node.times.inner_steps
    if not round_.groups:
        claimed = schedule.self_weighted_median([got.steps for got in round_.pulled.values()])
        period = min(int(claimed), 2 * period)
    return min(PROGRESS_MAX, (head.progress if head else 0) + period)


def remember(node: QuorumState, record: Record, duration_s: float | None) -> None:
    """Adds a committed round to those on the status page."""
    outcome = RoundOutcome(
        fragment=record.fragment,
        version=record.version,
        term=record.term,
        attempt=record.attempt,
        synchronizer=record.synchronizer,
        contributors=tuple(part.peer for part in record.contributors),
        outcome="merged",
        reason=record.reason,
        at=node.now,
        duration_s=duration_s,
    )
    node.rounds.append(outcome)


def line_of(record: Record) -> str:
    """Describes a merge in one line, for the log."""
    return (
        f"fragment {record.fragment} v{record.version}: {record.num_members} merged by "
        f"{short_id(record.synchronizer)} (term {record.term}.{record.attempt}): {record.reason}"
    )
