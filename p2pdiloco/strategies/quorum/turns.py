"""Decides who may lead a round and when it may merge alone, in a robust run."""

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

TURNS_SEEN = 16
"""A member that made over half of this many recent merges may lead only if we elect it too."""
PATIENCE_MAX_S = 600.0
"""The longest wait for a second member. One that is evaluating or in a trial gets all of it."""
OUTAGE_S = 10.0
"""A second member is still waited for this long after its timeout.

Outages of a few seconds are common at home, and an unwitnessed merge would cost that member several
evaluations.
"""


def may_lead(node: QuorumState, register: QuorumRegister, peer: PeerId) -> bool:
    """Returns whether to join a round that this peer leads.

    Views of the membership differ while members come and go. We therefore also join a round whose
    leader we have not elected, unless that leader keeps taking the others' turns.
    """
    if not node.config.is_robust or not register.chain:
        return True
    invite = node.invite_of(peer)
    elected = node.next_term(register).synchronizer
    if invite == node.invite_of(node.me) or not elected or invite == node.invite_of(elected):
        return True
    newest = register.chain.records[-max(TURNS_SEEN, 4 * node.config.term_merges) :]
    return 2 * sum(record.invite == invite for record in newest) <= max(len(newest), TURNS_SEEN)


def needs_witness(node: QuorumState, register: QuorumRegister) -> bool:
    """Returns whether the round that is about to open must be signed by two members.

    It must while another member is online, unless we have already waited long enough for that
    member. A synchronizer without a working learner need not wait, as it is the witness itself.
    """
    if not node.config.is_robust or node.is_ending:
        return False
    if (node.standstill.is_stalled or not node.learner_alive) and not node.local_steps(register):
        return False
    own = node.invite_of(node.me)
    others = [h for invite, h in node.merge_partners(OUTAGE_S) if invite != own] or _joining(node)
    if not others:
        return False
    if register.first_try[0] != register.version:
        register.first_try = register.version, node.now
    patience_s = node.gather_s() + 2 * min(heartbeat.step_s for heartbeat in others)
    if register.version and all(h.ready and not h.step_s for h in others):
        patience_s /= 2  # Their learners may hang, and they would otherwise skip us first.
    if any(heartbeat.is_checking or heartbeat.is_scoring for heartbeat in others):
        patience_s = PATIENCE_MAX_S
    return node.now < register.first_try[1] + min(patience_s, PATIENCE_MAX_S)


def _joining(node: QuorumState) -> list[Heartbeat]:
    """Returns the members that are not ready yet, and would have to check an unwitnessed merge."""
    if any(r.chain and r.chain.head and not r.chain.head.witnesses for r in node.registers):
        return []
    own = node.invite_of(node.me)
    heard = node.membership.recent_heartbeats(node.now)
    others = (h for m, h in heard if h.has_learner and node.invite_of(m.peer) != own)
    return [h for h in others if not (h.ready or h.is_checking)]
