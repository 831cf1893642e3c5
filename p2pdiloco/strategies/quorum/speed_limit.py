"""Keeps an honest learner within the limits on tokens, so that all of its work counts.

Tokens beyond the limits of `merge_limits.py` and `speeds.py` would enter the model without being
counted, and the run would train past its end. To avoid that, this module makes the learner rest,
and defers an unwitnessed merge until its tokens are within the limit.

Tokens are still discounted in a run without an end, and where the learner cannot be made to rest.
"""

import math

from p2pdiloco.protocol.signed.lineage import Contributor
from p2pdiloco.protocol.trust.merge_limits import member_steps_limit, steps_limit
from p2pdiloco.strategies.quorum.contributor import DISCOUNTED
from p2pdiloco.strategies.quorum.round import Round
from p2pdiloco.strategies.quorum.state import Deferral, QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.trust import is_unwitnessed

SHARE_AT_RISK = 1 / 20
"""While its contribution waits in a round, a learner trains on for at most this share of the run.

If that round fails, the next one has more tokens than it can count.
"""
UNCOUNTED_SHARE = 0.01
"""A member lets this share of the run be merged uncounted before it starts to defer merges.

A speed that is known from only a few merges may be far too low, and should not stop a long run.
"""
EXPLANATION = (
    "pausing at times until a second member is here, because this machine has become much faster "
    "than the others have seen it"
)


def tokens_left(node: QuorumState) -> float:
    """Returns how many more tokens the learner may train before it has to wait for a merge."""
    if node.deferrals:
        return 0.0
    if not node.config.is_robust:
        return math.inf
    unfinished = (r for r in node.registers if not node.has_reached_end(r))
    return min((_room(node, register) for register in unfinished), default=math.inf)


def defers(node: QuorumState, register: QuorumRegister, round_: Round) -> bool:
    """Returns whether to give up a round whose contributions are pulled, and reopen it later."""
    if round_.upstream or not (_may_wait(node, register) and is_unwitnessed(node, round_)):
        return False
    tokens = sum(got.tokens for got in round_.pulled.values())
    if _is_within_limit(node, register, tokens):
        return False
    node.deferrals[register.index] = Deferral(round_.parent, tokens)
    return True


def review(node: QuorumState) -> None:
    """Drops obsolete deferrals, and marks those whose round is due. Call it once per heartbeat."""
    for fragment, deferral in list(node.deferrals.items()):
        register = node.registers[fragment]
        own = node.invite_of(node.me)
        if deferral.parent != node.heads[fragment].digest or not _may_wait(node, register):
            del node.deferrals[fragment]
            continue
        has_second_member = any(invite != own and h.step_s for invite, h in node.merge_partners())
        tokens = max(deferral.tokens, node.ledger.pending[fragment])
        deferral.is_due = has_second_member or _is_within_limit(node, register, tokens)


def _room(node: QuorumState, register: QuorumRegister) -> float:
    """Returns how many more of our tokens the next merge can count, if it is like the last."""
    head = register.chain.head if register.chain else None
    config = node.config
    if head and head.groups:
        return math.inf
    parts = head.contributors if head else (Contributor(node.me, 1, 1),)
    share = max(1 / len(parts), head.counted_tokens_of(node.me) / head.tokens) if head else 1.0
    steps = share * steps_limit(head, parts, config)
    most = min(steps, member_steps_limit(parts, config, False)) * config.step_tokens_max
    at_risk = min(most, SHARE_AT_RISK * (node.end_tokens or 0))
    offered = min(at_risk, register.offer.tokens) if register.offer else 0
    return most + offered - node.ledger.pending[register.index]


def _may_wait(node: QuorumState, register: QuorumRegister) -> bool:
    """Returns whether the run and the learner allow a merge of this fragment to be deferred."""
    config = node.config
    can_rest = config.has_held_out and not (config.rolls_out or node.learner.batches_tag)
    is_bounded = config.is_robust and node.end_tokens is not None and not node.is_ending
    return can_rest and is_bounded and node.local_steps(register) > 0


def _is_within_limit(node: QuorumState, register: QuorumRegister, tokens: int) -> bool:
    """Returns whether an unwitnessed merge of this many tokens would count, or may go uncounted."""
    assert register.chain
    most = node.speeds.allowance(node, register.chain)
    uncounted = node.ledger.totals().rejected.get(DISCOUNTED, 0) / len(node.registers)
    spare = UNCOUNTED_SHARE * (node.end_tokens or 0) - uncounted
    return most is None or tokens <= max(most, spare)
