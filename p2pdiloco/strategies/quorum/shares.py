"""Computes this learner's share of the tokens that the run has left; see `allowance.py`.

A learner gets the same fraction of the remaining tokens as it had of the tokens in recent merges.
The counts and speeds in heartbeats are not used. A member can therefore lower the others' shares
only by being online, or by work that is merged.
"""

from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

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


def share_left(node: QuorumState, tokens: float) -> float:
    """Returns how many more tokens this learner may train until a fragment reaches `tokens`."""
    chains = [register.chain for register in node.registers[:FRAGMENTS_READ] if register.chain]
    records = [record for chain in chains for record in chain.records[-RECORDS_READ:]]
    fraction = _fraction_in(records, node)
    most = tokens
    if not fraction:
        is_late = records or any(register.newest_seen > 0 for register in node.registers)
        fraction = 1 / node.num_learners
        most = tokens * (NEWCOMERS_SHARE if is_late else 1.0)
        others = [h for _, h in node.membership.ready(node.now) if h.step_s]
        if is_late and others and all(heartbeat.is_resting for heartbeat in others):
            most = 1.0  # They have trained all that is left, but one step makes us a witness.
    lacking = ((r, tokens - node.tokens_in(r)) for r in node.registers)
    shares = (
        fraction * min(most, left) - _unmerged(node, register)
        for register, left in lacking
        if left > 0 and not node.has_reached_end(register)
    )
    return min(shares, default=0.0)


def _fraction_in(records: list[Record], node: QuorumState) -> float:
    """Returns our fraction of these merges, less an even one for each learner that they lack."""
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
