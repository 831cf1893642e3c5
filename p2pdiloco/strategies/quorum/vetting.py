"""A synchronizer's or aggregator's checks of its contributors."""

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events, witnesses
from p2pdiloco.protocol.actions import ScreenContributions
from p2pdiloco.protocol.group_record import COUNTER_LIMIT
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.protocol.lineage import Attestation, Contributor, check_group
from p2pdiloco.protocol.merge_limits import has_possible_tokens, is_attested
from p2pdiloco.protocol.suspicion import DESCRIPTIONS, SUSPECT_AT, Finding
from p2pdiloco.protocol.wire import ContributionReady, RoundDeclined
from p2pdiloco.strategies.quorum.round import Round
from p2pdiloco.strategies.quorum.state import QuorumState


def check_report(node: QuorumState, round_: Round, peer: PeerId, report: ContributionReady) -> None:
    """Raises PeerError unless the report could go into a valid record."""
    config, part = node.config, Contributor(peer, report.tokens, report.steps, report.attestation)
    if bool(report.group) != bool(round_.groups):
        raise PeerError("a report for the other stage of the round")
    if report.group:
        check_group(part, report.group, config.run_id, round_.parent, node.signer)
    elif round_.upstream and max(report.tokens, report.steps) >= COUNTER_LIMIT:
        raise PeerError("more tokens or steps than one round can have")
    if report.attestation and not config.is_robust:
        raise PeerError("a signed report in a run that has none")
    needs_check = config.is_robust and peer != node.me
    subject = node.subject(round_.id.fragment, round_.parent, round_.upstream or node.me)
    if needs_check and not is_attested(node.signer, config.run_id, subject, part):
        raise PeerError("a report whose counters it has not signed")


def witness_of(
    node: QuorumState, round_: Round, peer: PeerId, message: RoundDeclined
) -> Attestation | None:
    """Returns a bystander's attestation if it is valid here. It may be of an earlier opening."""
    if not (message.witness and node.config.by_invite) or round_.upstream or round_.groups:
        return None
    subject = node.subject(round_.id.fragment, round_.parent, node.me)
    part = witnesses.bystander(peer, message.witness)
    is_valid = witnesses.has_witnessed(node.signer, node.config, subject, part)
    return message.witness if is_valid else None


def mismatch(report: ContributionReady, got: events.ContributionPulled) -> str | None:
    if (report.tokens, report.steps) != (got.tokens, got.steps):
        return "other counters than it reported"
    if report.attestation and report.attestation[:2] != (got.payload_digest, got.num_bytes):
        return "another payload than it signed"
    return None


def screen(node: QuorumState, round_: Round) -> None:
    """Has all that was pulled examined, so that a suspect can clear itself, and leaves the suspects
    out of the merge. An aggregator is not blamed for its group."""
    if not node.config.is_robust or round_.groups or not round_.pulled:
        return
    parts = round_.parts
    node.do(ScreenContributions(round_.id, parts))
    for part in parts:
        if part.peer != node.me and not has_possible_tokens(part, node.config):
            node.evidence.add(Finding(part.peer, "inflated", SUSPECT_AT))
    faults = dict(node.evidence.suspicions)
    members = {part.peer: node.member_of(part.peer) for part in parts}
    reasons = {peer: DESCRIPTIONS[faults[each]] for peer, each in members.items() if each in faults}
    if 2 * node.count_members(reasons) > node.count_members(members):
        reasons = {}  # a node that suspects most members is more likely wrong itself
    reasons |= {peer: accusation.reason for peer, accusation in node.faulty.items()}
    for part in parts:
        if part.peer in reasons:
            round_.leave_out(part.peer, sentence(f"left out: {reasons[part.peer]}"))
