"""Builds the record of a round that this node merged, and describes records."""

from dataclasses import replace

from p2pdiloco.display import short_id
from p2pdiloco.pacing import schedule
from p2pdiloco.protocol import events, witnesses
from p2pdiloco.protocol.ids import sentence
from p2pdiloco.protocol.lineage import CONTRIBUTORS_MAX, Chain, Contributor, Record, refusal
from p2pdiloco.protocol.merge_limits import (
    counted_steps,
    discount_min,
    norm_limit_after,
    steps_limit,
)
from p2pdiloco.protocol.orders import Order
from p2pdiloco.protocol.state import RoundOutcome
from p2pdiloco.strategies.quorum.round import Round
from p2pdiloco.strategies.quorum.state import QuorumState

GROUP_REFUSALS_MAX = 8
"""The most refusals for which the record of a two-stage merge has room."""
PROGRESS_MAX = 2**62


def next_amendment(node: QuorumState, chain: Chain) -> Order | None:
    """Returns the order under which the next version is made; never one before its parent's."""
    known = node.orders.amendment_for(chain.version + 1) if node.orders else None
    orders = filter(None, (known, chain.head.amendment if chain.head else None))
    return max(orders, key=lambda order: order.rank, default=None)


def record_of(node: QuorumState, chain: Chain, round_: Round, merged: events.RoundMerged) -> Record:
    config, parts, is_robust = node.config, round_.parts, node.config.is_robust
    refused = tuple(refusal(p, r) for p, r in sorted(round_.refused.items()))
    claimed, discounted, grouped = sum(part.tokens for part in parts), 0, bool(round_.groups)
    if is_robust:
        beyond = claimed - steps_limit(chain.head, parts, config, grouped) * config.step_tokens_max
        discounted = max(merged.discounted, discount_min(parts, config, grouped), beyond)
    reason, invites = round_.reason, {node.invite_of(part.peer) for part in parts}
    bystander = _bystander(node, round_, invites) if len(invites) == 1 else None
    if config.by_invite and len(invites) == 1 and not bystander:
        most = node.speeds.allowance(node, chain)
        if most is not None and most < claimed - discounted:
            discounted = claimed - most
            reason = f"{discounted} tokens beyond its witnessed speed do not count; {reason}"
    norm_limit = norm_limit_after(chain.head, round_.density, round_.is_final, config)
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
        tokens_total=chain.tokens_total + claimed - discounted,
        reason=sentence(reason),
        synchronizer=node.me,
        progress=_progress(node, chain.head, round_) if config.follows_progress else 0,
        groups=tuple(filter(None, (round_.reports[part.peer].group for part in parts))),
        amendment=round_.amendment,
        is_final=round_.is_final,
        density=float(round_.density or 0) if is_robust else 0.0,
        norm=float(merged.norm) if is_robust else 0.0,
        norm_limit=norm_limit if is_robust else 0.0,
        discounted=discounted,
        bystander=bystander,
    )
    if config.by_invite:
        record = _with_witnesses(node, chain.head, record)
    return record.signed(node.signer)


def _bystander(node: QuorumState, round_: Round, merged: set[str]) -> Contributor | None:
    others = (peer for peer in sorted(round_.bystanders) if node.invite_of(peer) not in merged)
    peer = next((each for each in others if each not in node.faulty), None)
    return witnesses.bystander(peer, round_.bystanders[peer]) if peer else None


def _with_witnesses(node: QuorumState, parent: Record | None, record: Record) -> Record:
    shown = witnesses.credentials_to_show(node.me, record.signers, node.credential_of)
    record = replace(
        record,
        epoch=node.epoch,
        credentials=shown,
        tokens_attested=witnesses.tokens_attested_after(parent, node.epoch),
        made_at_ms=max(0, round(1000 * (node.now + node.clock_offset_s))),
    )
    voucher = None if record.witnesses else witnesses.voucher_after(parent, node.epoch)
    return replace(record, voucher=voucher)


def _progress(node: QuorumState, head: Record | None, round_: Round) -> int:
    """Returns the run's progress, which advances by the steps of the learner that sets the pace.
    The planned period bounds a false claim, and stands in where groups report only sums."""
    period = node.times.inner_steps
    if not round_.groups:
        claimed = schedule.self_weighted_median([got.steps for got in round_.pulled.values()])
        period = min(int(claimed), 2 * period)
    if node.config.is_robust:
        merge = round_.parts, node.config, bool(round_.groups)
        period = min(period, max(counted_steps(*merge)), steps_limit(head, *merge))
    return min(PROGRESS_MAX, (head.progress if head else 0) + period)


def remember(node: QuorumState, record: Record, duration_s: float | None) -> None:
    """Puts a committed round on the page."""
    contributors = tuple(c.peer for c in record.contributors)
    node.rounds.append(
        RoundOutcome(
            record.fragment,
            record.version,
            record.term,
            record.attempt,
            record.synchronizer,
            contributors,
            "merged",
            record.reason,
            node.now,
            duration_s,
        )
    )


def line_of(record: Record) -> str:
    """A merge in one line, for the log."""
    return (
        f"fragment {record.fragment} v{record.version}: {record.num_members} merged by "
        f"{short_id(record.synchronizer)} (term {record.term}.{record.attempt}): {record.reason}"
    )
