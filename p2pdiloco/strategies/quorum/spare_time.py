"""Finds how long this node's merges may pause, without costing it a round or its turn to lead.

Merges do not pause in RL, under gossip or `diloco`, with fixed or two-stage rounds, while the node
catches up, or at the end of a run.
"""

from collections.abc import Iterator
from math import inf

from p2pdiloco.pacing.pauses import PauseAllowance
from p2pdiloco.planning.adaptive import RoundPlan
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.timing import gather_timeout_s, timing_of

PERIOD_SHARE = 0.9
"""Pauses may stretch a merge to this share of the period, so that it ends before the next round.

Where the sync time sets the period, merges take 0.8 of it already, and a tenth is left.
"""
STALL_SHARE = 0.5
"""A merge must be computed in this share of the time after which its synchronizer is skipped.

The rest is for sending it to the members.
"""


def pause_allowance(node: QuorumState) -> PauseAllowance | None:
    """Returns the pauses that the rounds can afford now, or None if they can afford none."""
    plan = node.plan
    config = node.config
    if not (plan and plan.sync_s and node.is_ready):
        return None
    do_learners_wait = config.blocks or config.rolls_out or node.is_ending or node.lacks_quorum
    if do_learners_wait:
        return None
    if any(_is_urgent(node, register) for register in node.registers):
        return None
    oldest_round_at = min(register.invited_at for register in node.registers)
    deadlines = [
        deadline for register in node.registers for deadline in _deadlines(node, register, plan)
    ]
    return PauseAllowance(
        seconds=PERIOD_SHARE * plan.period_s - plan.sync_s,
        since=max(oldest_round_at, node.now - plan.period_s),
        deadline=min(deadlines, default=inf),
    )


def _is_urgent(node: QuorumState, register: QuorumRegister) -> bool:
    """Returns whether we are behind, were not in the last merge, or are in a two-stage round."""
    head = register.chain.head if register.chain else None
    if head is None or head.groups:
        return True
    if register.catch_up and not register.catch_up.is_news:
        return True
    # A slow learner misses rounds anyway.
    return not (head.tokens_of(node.me) or node.stragglers.is_slow)


def _deadlines(node: QuorumState, register: QuorumRegister, plan: RoundPlan) -> Iterator[float]:
    """Yields the times by which the fragment's round needs a result from this node."""
    invited_version, _ = register.invited_to
    if invited_version > register.version:
        yield register.invited_at + plan.period_s  # The next round builds on this merge.
    if register.due_since is not None:
        yield register.due_since + STALL_SHARE * timing_of(node).stall_timeout_s()
    if register.round:
        if register.round.deadline is not None:
            yield register.round.deadline
    elif register.offer and not register.offer.report:
        # Unless the quorum needs us, the grace window may have begun as the round opened.
        is_needed = len(node.ready_peers) < node.times.quorum
        wait_s = gather_timeout_s(node) if is_needed else plan.grace_s
        yield register.invited_at + wait_s - node.membership.lag_s
