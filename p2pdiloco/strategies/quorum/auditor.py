"""The auditor role, which recomputes a sample of the merges and spreads proofs of fraud.

Every record that a peer sends must first pass `check_new`, which needs no tensors.

A record lists the signed contributions from which it was made, so anybody who fetches them can
prove a false merge. A node never believes another's dispute, but repeats the audit itself. Each
member draws its own sample of merges, which the synchronizer cannot foresee.

A proof convicts its synchronizer at once. Two other faults cannot be proven: withholding the inputs
of an audit, and merging without the other members. For those this node adds up evidence, and
suspects the member once the sum reaches 1 (`protocol/suspicion.py`).
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median_high

from p2pdiloco.errors import PeerError
from p2pdiloco.planning.cpu_budget import AUDITS_PER_MERGE
from p2pdiloco.protocol import events, order_gossip
from p2pdiloco.protocol.actions import AuditMerge, DropProof
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.protocol.signed.lineage import Chain, Record, check_record, describe
from p2pdiloco.protocol.signed.orders import Amendment, applies_to
from p2pdiloco.protocol.suspicion import Accusation, Finding
from p2pdiloco.protocol.trust import invites, verdicts
from p2pdiloco.protocol.trust.merge_limits import validation_error
from p2pdiloco.protocol.wire import PROOFS_MAX, Disputed, Heartbeat, tag_of_peer
from p2pdiloco.strategies.quorum.reverts import check_epoch
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

AUDITS_PER_ODD_MERGE = 2.0
"""The expected audits of a merge that is final, unusual, or from an unaudited synchronizer."""
AUDITS_PER_UNLIKE_MERGE = 4.0
"""The expected audits of a merge that resembles the contributions far less than usual.

A contributor sees that without a download, so a merge that reverses training is audited at once.
"""
COSINES_KEPT = 7
"""The usual cosine between a merge and our contribution is the median of this many."""
COSINE_FALL_MIN = 0.05
"""A cosine is suspicious if it is under half the usual one, and also this far below it."""
UNTRIED_MEMBERS_MAX = 8
"""The largest swarm in which unaudited synchronizers get more audits.

In larger ones most are new.
"""
TOKENS_LEAP = 4
"""A merge is unusual if it has more than this multiple of its parent's tokens."""
AUDITS_MAX = 2
"""This node begins an audit of its own only while fewer than this many are running."""
DISPUTES_MAX = 4
"""This node audits a disputed merge only while fewer than this many audits are running."""
WITHHELD = 1 / 4
"""The evidence against a synchronizer that did not serve an input for an audit."""
ALONE = 1 / 12
"""The evidence against a synchronizer whose merge left out all other members."""
FADE = 1 / 1000
"""The evidence that fades with each merge, since a flagged member gets no turn to refute it."""
REPEAT_S = 2.0
"""The first pause before we repeat a proof, or hear an accuser whose dispute had no result."""
REPEAT_MAX_S = 120.0

SIGNATURES_MAX = 512
"""The most contributors' signatures that are checked in one page of records, which takes 60 ms.

The records with the most tokens are checked first.
"""


@dataclass(frozen=True, slots=True)
class _Audit:
    """A running audit. `accuser` is the peer that has disputed the merge, if any."""

    record: Record
    accuser: PeerId | None


class Auditor:
    """Audits merges. `on_conviction` is called whenever another member is proven faulty."""

    def __init__(self, node: QuorumState, on_conviction: Callable[[], None]) -> None:
        self.node = node
        self._on_conviction = on_conviction
        self._running: dict[str, _Audit] = {}
        self._passed_audit: set[PeerId] = set()
        """The synchronizers whose last audit was passed."""
        self._cosines = [deque[float](maxlen=COSINES_KEPT) for _ in node.registers]
        self._is_included = False
        """Whether we were in the last merge that another node made of several members."""
        self._proof_pauses = Backoff(REPEAT_S, REPEAT_MAX_S)
        self._accuser_pauses = Backoff(REPEAT_S, REPEAT_MAX_S)

    @property
    def is_busy(self) -> bool:
        return bool(self._running)

    def merge_applied(
        self, register: QuorumRegister, record: Record, is_news: bool, cosine: float | None = None
    ) -> None:
        """Looks for faults in another member's merge, and audits it with some probability.

        `is_news` means that the merge was made while we were online. `cosine` compares the merge
        with our contribution to it.
        """
        node = self.node
        maker = record.synchronizer
        if not node.config.is_robust or not node.is_ready or maker == node.me:
            return
        member = node.keyring.member_of(maker)
        listed = (p.peer for p in record.contributors if node.keyring.member_of(p.peer) != member)
        # Only known members count. A synchronizer could invent keys, which would never audit it.
        others = [peer for peer in listed if peer == node.me or peer in node.membership.members]
        if is_news:
            self._judge_exclusion(register, record, is_alone=not others)
        # The other contributors audit a merge. If it has none, any member may.
        if others and node.me not in others:
            return
        wanted = AUDITS_PER_ODD_MERGE if self._stands_out(register, record) else AUDITS_PER_MERGE
        if cosine is not None and self._is_unlike_ours(record.fragment, cosine):
            wanted = AUDITS_PER_UNLIKE_MERGE
        # Each possible auditor draws by itself, so that `wanted` audits are expected in all.
        num_auditors = node.keyring.count_members(others or node.membership.members)
        if node.rng.random() * num_auditors < wanted:
            self.audit(record)

    def audit(self, record: Record) -> None:
        """Begins an audit of the merge, unless too many are running."""
        if self.node.config.is_robust and len(self._running) < AUDITS_MAX:
            self._start(record, None)

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Sends the peer one of the proofs that its heartbeat shows it to lack."""
        node = self.node
        news = [r for peer, r in node.proofs.items() if tag_of_peer(peer) not in heartbeat.proofs]
        if not news:
            self._proof_pauses.forgive(sender)
        elif self._proof_pauses.over(sender, node.now):
            self._proof_pauses.begin(sender, node.now)
            node.send(sender, Disputed(node.rng.choice(news)))

    def disputed(self, sender: PeerId, record: Record) -> None:
        """Checks a peer's claim that a merge is false."""
        node = self.node
        if not node.config.is_robust:
            raise PeerError("it disputes a merge, this run has no audits")
        is_heard = node.is_trusted(sender) and self._accuser_pauses.over(sender, node.now)
        if record.synchronizer in node.proofs or not is_heard:
            return
        check_record(record, node.config.run_id, node.signer)
        has_turn = all(audit.accuser != sender for audit in self._running.values())
        # A flaw that shows in the record itself needs no audit.
        flaw = validation_error(record, node.config, node.signer)
        if flaw:
            self.convict(record, flaw)
        elif has_turn and len(self._running) < DISPUTES_MAX:
            self._start(record, sender)

    def audited(self, event: events.MergeAudited) -> None:
        """Convicts the synchronizer of a false merge, or bans the accuser of a correct one."""
        node = self.node
        record = event.record
        accuser = self._running.pop(record.digest).accuser
        node.audits["false" if event.flaw else "right"] += 1
        if event.flaw:
            self.convict(record, event.flaw)
            return
        # The intersection forgets peers that are no longer members, which bounds the set.
        self._passed_audit = {
            *self._passed_audit,
            record.synchronizer,
        } & node.membership.members.keys()
        # A passed audit cancels the evidence of two withheld ones.
        node.evidence.add(Finding(record.synchronizer, "withholding", -2 * WITHHELD))
        if accuser:
            node.refuse("it disputed a merge that is right", accuser)

    def failed(self, event: events.AuditFailed) -> None:
        """Handles an audit without a result, which may be evidence against the synchronizer."""
        node = self.node
        maker = event.record.synchronizer
        accuser = self._running.pop(event.record.digest).accuser
        node.audits["failed"] += 1
        node.note(f"{describe(event.record)} could not be audited: {sentence(event.reason)}")
        if accuser:
            self._accuser_pauses.begin(accuser, node.now)
        elif event.withheld and node.is_alive(maker):
            self._passed_audit.discard(maker)
            node.evidence.add(Finding(maker, "withholding", WITHHELD))

    def convict(self, record: Record, flaw: str) -> None:
        """Flags the record's synchronizer permanently, and spreads the proof.

        One proof is kept against each key.
        """
        node = self.node
        maker = record.synchronizer
        kept = node.proofs.get(maker)
        if kept:
            if kept.digest != record.digest:
                node.do(DropProof(record.digest))
            return
        if len(node.proofs) >= PROOFS_MAX:
            oldest = node.proofs.pop(self._least_needed())
            node.faulty.pop(oldest.synchronizer, None)
            node.do(DropProof(oldest.digest))
        node.proofs[maker] = record
        invites.learn_maker(node, record)
        verdicts.flag(node, maker, accusation_of(record, flaw))
        verdicts.flag_by_invite(node, [node.me, *node.keyring.credentials])
        for peer in node.membership.audience(node.now, node.rng):
            node.send(peer, Disputed(record))
        self._on_conviction()

    def _least_needed(self) -> PeerId:
        """Returns the key whose proof to drop: the oldest that flags no invite of its own, if any.

        Otherwise a member could evict the proof against itself with false records of invented keys.
        """
        node = self.node
        keys = list(node.proofs)
        counts = Counter(map(node.keyring.invite_of, keys))
        keyring = node.keyring
        spare = (
            p for p in keys if not keyring.credential_of(p) or counts[keyring.invite_of(p)] > 1
        )
        return next(spare, keys[0])

    def _start(self, record: Record, accuser: PeerId | None) -> None:
        node = self.node
        maker = record.synchronizer
        if record.digest not in self._running and maker not in node.proofs:
            self._running[record.digest] = _Audit(record, accuser)
            donors = dict.fromkeys(peer for peer in (accuser, maker) if peer and peer != node.me)
            node.do(AuditMerge(record, tuple(donors)))

    def _stands_out(self, register: QuorumRegister, record: Record) -> bool:
        """Returns whether the merge deserves more audits than usual."""
        num_members = self.node.keyring.count_members(self.node.membership.members)
        is_few = num_members <= UNTRIED_MEMBERS_MAX
        if record.is_final or (is_few and record.synchronizer not in self._passed_audit):
            return True
        parent = register.chain.record(record.version - 1) if register.chain else None
        leaps = parent is not None and record.tokens > TOKENS_LEAP * parent.tokens
        # A norm above half its limit is unusual. A limit of 0 means that there is none.
        return leaps or 2 * record.norm > record.norm_limit > 0

    def _is_unlike_ours(self, fragment: int, cosine: float) -> bool:
        """Records the cosine, and returns whether it is far below the usual one."""
        earlier = self._cosines[fragment]
        usual = median_high(earlier or [0.0])
        earlier.append(cosine)
        return cosine < min(usual / 2, usual - COSINE_FALL_MIN)

    def _judge_exclusion(self, register: QuorumRegister, record: Record, is_alone: bool) -> None:
        """Gathers evidence against a synchronizer that merges only its own contribution.

        Such a synchronizer escapes every bound. But an honest one also merges alone in two cases,
        which therefore do not count. One is a short grace window, in a run without adaptive rounds.
        The other is that our link is so slow that no other synchronizer merges us either.
        """
        node = self.node
        node.evidence.fade(("withholding", "exclusive"), FADE)
        was_invited = register.invited_to[0] == record.version
        had_work = register.offered_for == record.version if was_invited else register.steps > 0
        if not is_alone:
            # A merge with other members cancels the evidence of three without them.
            node.evidence.add(Finding(record.synchronizer, "exclusive", -3 * ALONE))
            self._is_included = record.tokens_of(node.me) > 0
        elif had_work and node.config.adaptive and self._is_included:
            node.evidence.add(Finding(record.synchronizer, "exclusive", ALONE))


def accusation_of(record: Record, flaw: str) -> Accusation:
    """Returns the accusation against the synchronizer of a false record."""
    reason = f"it signed a false merge, {describe(record)}: {flaw}"
    return Accusation(sentence(reason), proof=record.digest)


def check_new(auditor: Auditor, chain: Chain | None, records: Sequence[Record]) -> None:
    """Raises PeerError unless the signed, consecutive `records` obey the run's limits and orders.

    A record that is invalid regardless of its parent also proves its synchronizer faulty.
    """
    node = auditor.node
    new = [r for r in records if not chain or chain.digest_at(r.version) != r.digest]
    if node.config.is_robust:
        _check_each(auditor, new)
    node.trust.check_records(new)
    before = chain.record(new[0].version - 1) if chain and new else None
    for record in new:
        parent = before if before and before.digest == record.parent else None
        check_epoch(node, parent, record)
        _check_amendment(node, parent, record)
        if parent or record.version == 1:
            node.trust.check_successor(parent, record)
        before = record
    if chain and new and new[0].parent == chain.digest:
        _remember_successor(node, new)


def _remember_successor(node: QuorumState, new: Sequence[Record]) -> None:
    """Remembers a witnessed merge that follows our head, in case it cannot be fetched.

    Only the newest witnessed record has had its witnesses verified, so no other is remembered.
    """
    if new[0].witnesses and not any(record.witnesses for record in new[1:]):
        node.registers[new[0].fragment].successor = new[0]


def _check_each(auditor: Auditor, records: Sequence[Record]) -> None:
    """Checks each record by itself, and convicts the synchronizer of an invalid one."""
    node = auditor.node
    budget = SIGNATURES_MAX
    for record in sorted(records, key=lambda r: -r.tokens):
        budget -= len(record.contributors)
        signer = node.signer if budget >= 0 else None
        flaw = validation_error(record, node.config, signer)
        if flaw:
            auditor.convict(record, flaw)
            raise PeerError(f"a false merge record: {flaw}")


def _check_amendment(node: QuorumState, parent: Record | None, record: Record) -> None:
    """Raises PeerError unless the record's amendment is valid. A new one enters our log."""
    order = record.amendment
    earlier = parent.amendment if parent else None
    if earlier and (not order or order.rank < earlier.rank):
        raise PeerError(f"{describe(record)} goes back behind an amendment")
    if order and order != earlier:
        order_gossip.take(node, [order])
        is_amendment = isinstance(order.body, Amendment)
        if not (is_amendment and applies_to(order, record.version, record.epoch)):
            raise PeerError(f"{describe(record)} names an order that does not apply to it")
