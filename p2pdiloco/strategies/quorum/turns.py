"""Who may lead a round, and when it may merge alone, in a run that counts by invite."""

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

TURNS_SEEN = 16
"""A member that made more than half of so many merges leads only where we elect it too."""
PATIENCE_MAX_S = 600.0
"""The longest wait for a second member, as for one that evaluates or checks unwitnessed work."""
OUTAGE_S = 10.0
"""A second member is awaited for this long after its timeout. A gap of a few seconds is common at
home, and an unwitnessed merge would cost the member several evaluations."""


def may_lead(node: QuorumState, register: QuorumRegister, peer: PeerId) -> bool:
    """Whether to join the peer's round. Views differ while members come and go, so one out of turn
    is joined too, unless its leader keeps taking the others' turns."""
    if not node.config.by_invite or not register.chain:
        return True
    invite, elected = node.invite_of(peer), node.synchronizer_of(register)[0]
    if invite == node.invite_of(node.me) or not elected or invite == node.invite_of(elected):
        return True
    newest = register.chain.records[-max(TURNS_SEEN, 4 * node.config.term_merges) :]
    return 2 * sum(record.invite == invite for record in newest) <= max(len(newest), TURNS_SEEN)


def needs_witness(node: QuorumState, register: QuorumRegister) -> bool:
    """Whether the round that is about to open needs two members. It does while another is
    there, unless that one has had its time and brought nothing. A synchronizer without a working
    learner is itself the witness."""
    if not node.config.by_invite or node.is_ending:
        return False
    if (node.standstill.is_stalled or not node.learner_alive) and not node.local_steps(register):
        return False
    own = node.invite_of(node.me)
    outage_s = OUTAGE_S if node.config.features.outlasts_outages else 0.0
    others = [h for invite, h in node.merge_partners(outage_s) if invite != own] or _joining(node)
    if not others:
        return False
    if register.first_try[0] != register.version:
        register.first_try = register.version, node.now
    patience_s = node.gather_s() + 2 * min(heartbeat.step_s for heartbeat in others)
    if register.version and all(h.ready and not h.step_s for h in others):
        patience_s /= 2  # they may hang, and would otherwise pass us over first
    if any(heartbeat.is_checking or heartbeat.is_scoring for heartbeat in others):
        patience_s = PATIENCE_MAX_S
    return node.now < register.first_try[1] + min(patience_s, PATIENCE_MAX_S)


def _joining(node: QuorumState) -> list[Heartbeat]:
    """Returns the members that are not ready yet, and would have to check an unwitnessed merge."""
    if any(r.chain and r.chain.head and not r.chain.head.witnesses for r in node.registers):
        return []
    no_witnesses = node.invite_of(node.me), node.config.owner
    heard = node.membership.recent_heartbeats(node.now)
    others = (h for m, h in heard if node.invite_of(m.peer) not in no_witnesses)
    return [h for h in others if not (h.ready or h.is_checking)]
