"""Limits the tokens that this learner may train before a merge; see `learning/allowance.py`.

A learner gets the same fraction of the run's remaining tokens as it had of the tokens in recent
merges. The counts and speeds in heartbeats are not used. A member can therefore lower the others'
shares only by being online, or by work that is merged.

Tokens beyond the limits of `merge_limits.py` and `speeds.py` would enter the model without being
counted, and the run would train past its end. To avoid that, the learner rests, and an unwitnessed
merge is deferred until its tokens are within the limit. Tokens are still discounted in a run
without an end, and where the learner cannot be made to rest.
"""

import math

from p2pdiloco.protocol.signed.lineage import Contributor, Record
from p2pdiloco.protocol.trust.merge_limits import member_steps_limit, steps_limit
from p2pdiloco.strategies.quorum import last_merge
from p2pdiloco.strategies.quorum.contributor import DISCOUNTED
from p2pdiloco.strategies.quorum.round import Round
from p2pdiloco.strategies.quorum.state import Deferral, QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.trust import is_unwitnessed

FRAGMENTS_READ = 4
"""Fractions are read from this many fragments, because a single merge may lack some members."""
RECORDS_READ = 2
"""The number of newest records that are read of each of those fragments."""
NEWCOMERS_SHARE = 1 / 12
"""Until a late joiner's work is merged, it gets its fraction of only this much of the run.

The other members may already have shared out all that is left.
"""
FRACTION_OF_EVEN_MIN = 1 / 32
"""The smallest fraction that a learner gets, relative to an even split.

After an outage, the newest merges may hold just one step of a member. Without this floor, that
member would rest long before the end.
"""

SHARE_AT_RISK = 1 / 20
"""While its contribution waits in a round, a learner trains on for at most this share of the run.

If that round fails, the next one has more tokens than it can count.
"""
UNCOUNTED_SHARE = 0.01
"""A member lets this share of the run be merged uncounted before it starts to defer merges.

A speed that is known from only a few merges may be far too low, and should not stop a long run.
"""
DEFERRAL_EXPLANATION = (
    "pausing at times until a second member is here, because this machine has become much faster "
    "than the others have seen it"
)


def share_left(node: QuorumState, tokens: float) -> float:
    """Returns how many more tokens this learner may train, in a run that ends at `tokens`."""
    return min(_fair_share(node, tokens), _countable_tokens(node))


def defers_merge(node: QuorumState, register: QuorumRegister, round_: Round) -> bool:
    """Returns whether to give up a round whose contributions are pulled, and reopen it later."""
    if round_.upstream or not (_may_wait(node, register) and is_unwitnessed(node, round_)):
        return False
    tokens = sum(got.tokens for got in round_.pulled.values())
    if _is_within_limit(node, register, tokens):
        return False
    node.deferrals[register.index] = Deferral(round_.parent, tokens)
    return True


def review_deferrals(node: QuorumState) -> None:
    """Drops obsolete deferrals, and marks those whose round is due. Call it once per heartbeat."""
    for fragment, deferral in list(node.deferrals.items()):
        register = node.registers[fragment]
        own = node.keyring.invite_of(node.me)
        if deferral.parent != node.heads[fragment].digest or not _may_wait(node, register):
            del node.deferrals[fragment]
            continue
        has_second_member = any(invite != own and h.step_s for invite, h in node.merge_partners())
        tokens = max(deferral.tokens, node.ledger.pending[fragment])
        deferral.is_due = has_second_member or _is_within_limit(node, register, tokens)


def _fair_share(node: QuorumState, tokens: float) -> float:
    """Returns this learner's part of what is left until a fragment reaches `tokens`."""
    chains = [register.chain for register in node.registers[:FRAGMENTS_READ] if register.chain]
    records = [record for chain in chains for record in chain.records[-RECORDS_READ:]]
    fraction = _fraction_in(records, node)
    most = tokens
    if not fraction:  # None of our work is in those merges, so we assume an even split.
        joins_late = records or any(register.newest_seen > 0 for register in node.registers)
        fraction = 1 / node.num_learners
        most = tokens * (NEWCOMERS_SHARE if joins_late else 1.0)
        others = [h for _, h in node.membership.ready(node.now) if h.step_s]
        if joins_late and others and all(heartbeat.is_resting for heartbeat in others):
            most = 1.0  # They have trained all that is left, but one step makes us a witness.
    lacking = ((r, tokens - node.tokens_in(r)) for r in node.registers)
    shares = (
        fraction * min(most, left) - _unmerged(node, register)
        for register, left in lacking
        if left > 0 and not last_merge.has_reached_end(node, register)
    )
    return min(shares, default=0.0)


def _fraction_in(records: list[Record], node: QuorumState) -> float:
    """Returns our fraction of the tokens in these merges, or 0 if we are in none.

    It is scaled down to make room for each stepping learner that is not in them yet.
    """
    own = sum(record.tokens_of(node.me) for record in records)
    if not own:
        return 0.0
    fraction = min(1.0, own / max(1, sum(record.tokens for record in records)))
    fraction = max(fraction, FRACTION_OF_EVEN_MIN / node.num_learners)
    if any(record.groups for record in records):  # Two-stage records do not name their members.
        return fraction
    merged = {each.peer for record in records for each in record.contributors}
    stepping = {m.peer for m, h in node.membership.ready(node.now) if h.step_s}
    return fraction * len(merged) / len(merged | stepping)


def _unmerged(node: QuorumState, register: QuorumRegister) -> int:
    """Returns our pending tokens, less those in a merge that the learner has yet to receive."""
    head = register.chain.head if register.chain else None
    merged = head.tokens_of(node.me) if head and register.installed == head.version - 1 else 0
    return max(0, node.ledger.pending[register.index] - merged)


def _countable_tokens(node: QuorumState) -> float:
    """Returns how many more tokens the learner may train before it has to wait for a merge."""
    if node.deferrals:
        return 0.0
    if not node.config.is_robust:
        return math.inf
    unfinished = (r for r in node.registers if not last_merge.has_reached_end(node, r))
    return min((_room(node, register) for register in unfinished), default=math.inf)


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
    # Tokens that are offered to a round will probably be merged there, which makes room for more.
    at_risk = min(most, SHARE_AT_RISK * (node.end_tokens or 0))
    offered = min(at_risk, register.offer.tokens) if register.offer else 0
    return most + offered - node.ledger.pending[register.index]


def _may_wait(node: QuorumState, register: QuorumRegister) -> bool:
    """Returns whether the run and the learner allow a merge of this fragment to be deferred."""
    config = node.config
    # Only an attached script has a `batches_tag`, and a script cannot be told to rest.
    can_rest = config.has_held_out and not (config.rolls_out or node.learner.batches_tag)
    is_bounded = config.is_robust and node.end_tokens is not None and not node.is_ending
    return can_rest and is_bounded and register.local_steps > 0


def _is_within_limit(node: QuorumState, register: QuorumRegister, tokens: int) -> bool:
    """Returns whether an unwitnessed merge of this many tokens would count, or may go uncounted."""
    assert register.chain
    most = node.speeds.allowance(node, register.chain)
    uncounted = node.ledger.totals().rejected.get(DISCOUNTED, 0) / len(node.registers)
    spare = UNCOUNTED_SHARE * (node.end_tokens or 0) - uncounted
    return most is None or tokens <= max(most, spare)
