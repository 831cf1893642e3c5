"""Decides what a node signs, checks and bounds in a round, by the spec's `security.robust`.

`OpenTrust` is the papers' algorithm, which believes every member. `RobustTrust` extends it, and is
the default. `trust_of` chooses one for the life of a node.

A *bystander* signs a round as a witness without contributing to it. An unwitnessed record carries a
*voucher*, the signatures on the last witnessed merge. Tokens beyond a limit are *discounted*: they
are merged, but do not advance the run.
"""

from collections.abc import Sequence
from dataclasses import replace

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import rollback
from p2pdiloco.protocol.actions import ScreenContributions
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.events import RoundMerged
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.protocol.signed.lineage import Chain, Contributor, Record, describe
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.suspicion import DESCRIPTIONS, SUSPECT_AT, Finding
from p2pdiloco.protocol.trust import merge_limits, witnesses
from p2pdiloco.protocol.wire import ContributionReady
from p2pdiloco.strategies.quorum.round import Round
from p2pdiloco.strategies.quorum.speeds import Speeds


class OpenTrust:
    """Believes the members' counts, and refuses the fields that only a robust run uses."""

    def __init__(self, node: CoreState, speeds: Speeds) -> None:
        self.node = node
        self._speeds = speeds

    @property
    def config(self) -> NodeConfig:
        return self.node.config

    def subject(self, fragment: int, parent: str, leader: PeerId) -> str:
        """Returns what the contributors sign in a round that `leader` has opened on `parent`."""
        return parent

    def signed(self, report: ContributionReady, subject: str, digest: str) -> ContributionReady:
        """Returns our report as it is sent, for the payload with this digest."""
        return report

    def check_report(self, round_: Round, part: Contributor) -> None:
        """Raises PeerError unless a contributor has signed as the run demands."""
        if part.attestation:
            raise PeerError("a signed report in a run that has none")

    def is_witness(self, round_: Round, part: Contributor) -> bool:
        """Returns whether a member that declined our round has validly signed it as a witness."""
        return False

    def screen(self, round_: Round) -> None:
        """Leaves suspects out of a round whose contributions have been pulled."""

    def norm_limit(self, chain: Chain, round_: Round) -> float:
        """Returns the norm to which the round's merge is clipped; 0 is no limit."""
        return 0.0

    def completed(self, record: Record, chain: Chain, round_: Round, merged: RoundMerged) -> Record:
        """Adds the policy's fields to the record of our own merge."""
        return record

    def check_records(self, records: Sequence[Record]) -> None:
        """Raises PeerError unless new, consecutive records have the fields of this policy."""
        if any(r.epoch or r.credentials or r.voucher or r.bystander for r in records):
            raise PeerError("a merge record for a robust run")
        bad = [r for r in records if r.discounted]
        if bad:
            raise PeerError(f"{describe(bad[0])} discounts tokens in a run that is not robust")

    def check_successor(self, parent: Record | None, record: Record) -> None:
        """Raises PeerError unless the record keeps the limits that follow from its parent."""


class RobustTrust(OpenTrust):
    """Requires signed counts, screens contributions, bounds merges, and has them witnessed."""

    def subject(self, fragment: int, parent: str, leader: PeerId) -> str:
        chain = self.node.registers[fragment].chain
        if not (chain and chain.digest == parent):
            return parent
        return witnesses.subject_after(chain, fragment, rollback.epoch(self.node), leader)

    def signed(self, report: ContributionReady, subject: str, digest: str) -> ContributionReady:
        part = Contributor(self.node.me, report.tokens, report.steps)
        attestation = merge_limits.attest(
            self.node.signer, self.config.run_id, subject, part, digest, report.num_bytes
        )
        return replace(report, attestation=attestation)

    def check_report(self, round_: Round, part: Contributor) -> None:
        node = self.node
        run_id = self.config.run_id
        subject = self.subject(round_.id.fragment, round_.parent, round_.upstream or node.me)
        is_signed = merge_limits.is_attested(node.signer, run_id, subject, part)
        if not is_signed and part.peer != node.me:
            raise PeerError("a report whose counters it has not signed")

    def is_witness(self, round_: Round, part: Contributor) -> bool:
        subject = self.subject(round_.id.fragment, round_.parent, self.node.me)
        is_valid = witnesses.has_witnessed(self.node.signer, self.config, subject, part)
        return is_valid and not (round_.upstream or round_.groups)

    def screen(self, round_: Round) -> None:
        """Has all contributions screened, and leaves those of suspects out of the merge.

        Suspects are screened too, so that they can clear themselves. Aggregators are not screened.
        """
        node = self.node
        parts = round_.parts
        if round_.groups or not parts:
            return
        node.do(ScreenContributions(round_.id, parts))
        for part in parts:
            if part.peer != node.me and not merge_limits.has_possible_tokens(part, self.config):
                node.evidence.add(Finding(part.peer, "inflated", SUSPECT_AT))
        faults = dict(node.evidence.suspicions)
        members = {part.peer: node.keyring.member_of(part.peer) for part in parts}
        reasons = {peer: DESCRIPTIONS[faults[m]] for peer, m in members.items() if m in faults}
        if 2 * node.keyring.count_members(reasons) > node.keyring.count_members(members):
            reasons = {}  # A node that suspects most members is more likely to be wrong itself.
        reasons |= {peer: accusation.reason for peer, accusation in node.faulty.items()}
        for peer in members:
            if peer in reasons:
                round_.leave_out(peer, sentence(f"left out: {reasons[peer]}"))

    def norm_limit(self, chain: Chain, round_: Round) -> float:
        density = round_.density
        is_final = round_.is_final
        return merge_limits.norm_limit_after(chain.head, density, is_final, self.config)

    def completed(self, record: Record, chain: Chain, round_: Round, merged: RoundMerged) -> Record:
        node = self.node
        record = self._bounded(record, chain, round_, merged)
        invites = {node.keyring.invite_of(part.peer) for part in record.contributors}
        if len(invites) == 1:
            [invite] = invites
            record = self._of_one_member(record, chain, round_, invite)
        epoch = rollback.epoch(node)
        record = replace(
            record,
            epoch=epoch,
            credentials=witnesses.credentials_to_show(
                node.me, record.signers, node.keyring.credential_of
            ),
            tokens_attested=witnesses.tokens_attested_after(chain.head, epoch),
            made_at_ms=max(0, round(1000 * (node.now + node.clock_offset_s))),
        )
        # We may have seen a witnessed merge of the same parent that could not be fetched. Its
        # voucher gives our record as much weight, so that the lost merge does not outweigh ours.
        missed = witnesses.voucher_after(node.registers[record.fragment].successor, epoch)
        if witnesses.is_of_sibling(missed, record):
            return replace(record, voucher=missed)
        voucher = None if record.witnesses else witnesses.voucher_after(chain.head, epoch)
        return replace(record, voucher=voucher)

    def _bounded(self, record: Record, chain: Chain, round_: Round, merged: RoundMerged) -> Record:
        """Returns the record with its tokens, progress and norm within their limits."""
        parts = record.contributors
        grouped = bool(round_.groups)
        steps_max = merge_limits.steps_limit(chain.head, parts, self.config)
        excess_tokens = record.tokens - steps_max * self.config.step_tokens_max
        discount_min = merge_limits.discount_min(parts, self.config, grouped)
        period_max = min(steps_max, max(merge_limits.counted_steps(parts, self.config, grouped)))
        progress_before = chain.head.progress if chain.head else 0
        return replace(
            _discounted(record, max(merged.discounted, discount_min, excess_tokens)),
            progress=min(record.progress, progress_before + period_max),
            density=float(round_.density or 0),
            norm=float(merged.norm),
            norm_limit=self.norm_limit(chain, round_),
        )

    def _of_one_member(self, record: Record, chain: Chain, round_: Round, invite: str) -> Record:
        """Completes a merge of one invite's work with a bystander, or else caps its tokens.

        The bystander is the second witness. Without one, only as many tokens count as our witnessed
        speed allows.
        """
        node = self.node
        witness = _bystander(node, round_, invite)
        if witness:
            return replace(record, bystander=witness)
        if invite != node.keyring.invite_of(node.me) and node.me not in node.faulty:
            subject = self.subject(record.fragment, record.parent, node.me)
            ours = witnesses.attest_as_bystander(node.signer, self.config, subject)
            return replace(record, bystander=witnesses.bystander(node.me, ours))
        most = self._speeds.allowance(node, chain)
        if most is None or record.tokens <= most:
            return record
        record = _discounted(record, record.tokens - most)
        why = f"{record.discounted} tokens beyond its witnessed speed do not count; {record.reason}"
        return replace(record, reason=sentence(why))

    def check_records(self, records: Sequence[Record]) -> None:
        witnesses.check_proof(records, self.config, self.node.signer)

    def check_successor(self, parent: Record | None, record: Record) -> None:
        merge_limits.check_successor(parent, record, self.config)
        witnesses.check_successor(parent, record)


def trust_of(node: CoreState, speeds: Speeds) -> OpenTrust:
    """Returns the policy of the node's run."""
    if node.config.is_robust:
        return RobustTrust(node, speeds)
    return OpenTrust(node, speeds)


def is_unwitnessed(node: CoreState, round_: Round) -> bool:
    """Returns whether only our own invite has signed a round, whose merge would be unwitnessed."""
    own = node.keyring.invite_of(node.me)
    invites = set(map(node.keyring.invite_of, round_.pulled))
    return invites == {own} and not _bystander(node, round_, own)


def _bystander(node: CoreState, round_: Round, invite: str) -> Contributor | None:
    """Returns a bystander of the round that is not flagged and not of `invite`, if any."""
    for peer, attestation in sorted(round_.bystanders.items()):
        if node.keyring.invite_of(peer) != invite and peer not in node.faulty:
            return witnesses.bystander(peer, attestation)
    return None


def _discounted(record: Record, tokens: int) -> Record:
    """Returns the record with this many more of its claimed tokens not counted."""
    total = record.tokens_total - tokens
    return replace(record, discounted=record.discounted + tokens, tokens_total=total)
