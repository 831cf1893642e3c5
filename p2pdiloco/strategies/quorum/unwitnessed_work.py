"""Finds another member's unwitnessed work in a donor's records, and remembers what became of it.

The module also checks that the work's tokens are possible at its maker's speed. Nothing here needs
the model; `model_check.py` evaluates that.

The work's *maker* is the invite that has signed its head. A record is *trusted* if it needs no
trial, usually because it is witnessed, and *checked* if this node holds it outside a trial.
`find` is the entry point. `Rivals` settles the case in which two members have both trained alone.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile

from p2pdiloco.protocol import rollback
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.events import RecordsFetched, SnapshotInfo
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.names import name_and_id
from p2pdiloco.protocol.signed.lineage import Record, Weight
from p2pdiloco.protocol.signed.orders import targets_of
from p2pdiloco.protocol.state import BAN_MAX_S, CoreState
from p2pdiloco.protocol.trust.merge_limits import subject_of
from p2pdiloco.protocol.trust.verdicts import proof_against
from p2pdiloco.protocol.trust.witnesses import has_witnessed
from p2pdiloco.protocol.unchecked_work import UncheckedWork
from p2pdiloco.protocol.wire import Head, Heartbeat, head_of
from p2pdiloco.strategies.quorum.speeds import is_unbounded
from p2pdiloco.strategies.quorum.state import REFUSED_S, QuorumRegister, QuorumState

LISTEN_S = 10.0
"""A newcomer listens for others this long before it takes unwitnessed work from its maker."""


@dataclass(frozen=True, slots=True)
class UnwitnessedWork:
    """The unwitnessed merges at the end of a lineage, as far as this node has not checked them."""

    invite: str
    """The invite that has made the lineage's head."""
    start: int
    """The first version that this node has not checked."""
    duration_s: float
    """The longest time that the work can have taken."""
    flaw: str | None
    """Why the work cannot have as many tokens as it claims, or None if it can."""
    has_lapsed_witness: bool
    """Whether the head does have witnesses, but one of them is revoked or has expired."""


class Rivals:
    """Tracks the rival that is on trial, and the work that we have given up for earlier ones.

    A rival refuses our unwitnessed work, and we refuse its lineage, which is lighter. Neither node
    would ever adopt the other's. So `ModelCheck` puts the rival's lineage on trial, and keeps it if
    its held-out loss is lower than ours.
    """

    def __init__(self, node: QuorumState) -> None:
        self._node = node
        self.on_trial: PeerId | None = None
        self.contested: list[QuorumRegister] = []
        """The fragments in which the rival on trial has a lineage of its own."""
        self._tried = Backoff(REFUSED_S, BAN_MAX_S)
        self._given_up: dict[int, Head] = {}
        """For each fragment, the head of our unwitnessed work that has given way to a rival's."""

    def begin_trial(self, sender: PeerId, heartbeat: Heartbeat) -> bool:
        """Puts the sender on trial if it is a rival whose turn has come. Returns whether it did."""
        node = self._node
        if not (node.config.has_held_out and heartbeat.refuses_work) or heartbeat.is_checking:
            return False
        invite = PeerId(node.keyring.invite_of(sender))
        if node.is_ending or not node.is_ready or not self._tried.over(invite, node.now):
            return False
        heads = zip(node.registers, heartbeat.heads, strict=True)
        self.contested = [r for r, head in heads if is_rival(node, r, head)]
        if self.contested:
            self._tried.begin(invite, node.now)
            self.on_trial = sender
        return bool(self.contested)

    def concede(self) -> None:
        """Remembers the work that we give up, so that its weight does not bring it back."""
        self._given_up |= self._node.trial.heads

    def end_trial(self) -> None:
        self.on_trial = None
        self.contested = []

    def objection_to(self, offer: RecordsFetched) -> str:
        """Returns why a rival's trial, or its outcome, rules out the offer; "" if neither does."""
        node = self._node
        if not offer.records:
            return ""
        register = node.registers[offer.fragment]
        head = offer.records[-1]
        if self.on_trial and register.revert:
            is_from_rival = offer.peer == self.on_trial
            work = find(node, register, offer.records) if is_from_rival else None
            is_level = _is_equally_witnessed(head.weight, head_of(register.chain).weight)
            return "" if work and is_level else "another member's unwitnessed work is on trial"
        given_up = (node.trial.heads if self.on_trial else self._given_up).get(offer.fragment)
        if given_up is None or offer.peer in (node.me, node.end.sealed_by):
            return ""
        if is_our_work(node, head) and _is_equally_witnessed(head.weight, given_up.weight):
            return "it holds unwitnessed work that this node has given up"
        return ""


def find(
    node: QuorumState, register: QuorumRegister, records: Sequence[Record]
) -> UnwitnessedWork | None:
    """Returns the unwitnessed work at the end of a donor's records, unless none of it is new."""
    if not records:
        return None
    head = records[-1]
    lineage = _with_ours(register, records)
    if _is_trusted(node, head, lineage) or _is_checked(node, head):
        return None
    # The work begins at `lineage[first]`, and `new` is its first record that we have not checked.
    first = len(lineage)
    while first and not _precedes_unwitnessed_work(node, lineage[first - 1], lineage):
        first -= 1
    new = next(r for r in lineage[first:] if not _is_checked(node, r))
    # If the records do not reach back to the work's start, we measure from our own checked ones,
    # and assume that any known member may have made a part of the work.
    is_linked = first > 0 or lineage[0].version == 1 or _is_checked(node, lineage[0])
    ours = register.chain.records if register.chain else []
    trusted = lineage[:first] if is_linked else [r for r in ours if _is_checked(node, r)]
    speeds = node.speeds
    speeds.observe(node, trusted, lineage, head.invite)
    now_s = node.now + node.clock_offset_s
    began_s = speeds.began_s(node, lineage[first], head.invite)
    duration_s = max(0.0, now_s - began_s)
    makers = {r.invite for r in lineage[first:]} if is_linked else set(speeds.tokens_per_s)
    is_lapsed = _has_lapsed_witness(node, head)
    # A merge by the owner's node vouches for the tokens before it. We look back only to the last
    # witnessed merge, as no earlier credential is verified; see `witnesses.check_proof`.
    unwitnessed = takewhile(lambda r: not r.witnesses, reversed(lineage[first:]))
    vouched = next((r for r in unwitnessed if is_unbounded(r.credentials[0])), None)
    if vouched:
        speeds.observe(node, [vouched], lineage, head.invite)
    flaw = speeds.validation_error(head, makers, duration_s, is_lapsed)
    return UnwitnessedWork(
        head.invite, new.version, duration_s, flaw, is_lapsed and bool(head.witnesses)
    )


def to_try(node: QuorumState, records: Sequence[Record], work: UnwitnessedWork) -> list[Record]:
    """Returns the records that a trial of the work covers.

    They include the merge before the work, if that is new to us too. We can then load its maker's
    snapshot of that merge, which may be the only one.
    """
    return [r for r in records if r.version >= work.start - 1 and not _is_checked(node, r)]


def for_newcomer(node: QuorumState, page: RecordsFetched) -> Sequence[Record]:
    """Returns the records that a node may follow while it has no model to compare them with.

    Such a node takes unwitnessed work as far as a node of another invite already holds it. It takes
    the work on its maker's word only if nobody else is there, or if that is the owner, on whose
    word it would also take version 0.
    """
    records = page.records
    p = page.fragment
    if not records or _is_trusted(node, records[-1], records):
        return records
    maker = records[-1].invite
    if maker == node.config.owner:
        return records
    heard = node.membership.recent_heartbeats(node.now)
    heads = {m.peer: h.heads[p] for m, h in heard if node.keyring.invite_of(m.peer) != maker}
    held = {h.digest for h in heads.values() if h.version >= 0 and rollback.allows(node, p, h)}
    if not held and node.now > node.started_at + LISTEN_S:
        return records
    sound = (r for r in records if r.digest in held or _is_trusted(node, r, records))
    last = max((record.version for record in sound), default=0)
    return [record for record in records if record.version <= last]


def is_rival(node: QuorumState, register: QuorumRegister, head: Head) -> bool:
    """Returns whether the head is on a lighter fork of unwitnessed work than our own.

    Both forks must start from the same witnessed merge.
    """
    chain = register.chain
    if not (chain and chain.head and is_our_work(node, chain.head)):
        return False
    is_fork = chain.digest_at(head.version) != head.digest
    ours = chain.weight
    return is_fork and _is_equally_witnessed(ours, head.weight) and head.weight < ours


def is_our_work(node: QuorumState, record: Record) -> bool:
    """Returns whether the record is an unwitnessed merge by our own invite."""
    return not record.witnesses and record.invite == node.keyring.invite_of(node.me)


def credible_snapshots(node: QuorumState, page: RecordsFetched) -> Sequence[SnapshotInfo]:
    """Returns the donor's snapshots, except for one that rests on the donor's word alone.

    Witnesses sign only the parent of a merge. The snapshot of the last witnessed merge is therefore
    unproven, if the donor has made that merge and we do not hold it. A node that is itself proven
    faulty takes any snapshot, because it can never vouch for what it follows.
    """
    if proof_against(node, node.me):
        return page.snapshots
    last = next((record for record in reversed(page.records) if record.witnesses), None)
    donor = node.keyring.invite_of(page.peer)
    if last is None or donor != last.invite or donor == node.keyring.invite_of(node.me):
        return page.snapshots
    if _is_target(node, last) or _is_checked(node, last) or last.digest in node.trial.unchecked:
        return page.snapshots
    return tuple(each for each in page.snapshots if each.version != last.version)


def num_merges(node: CoreState) -> int:
    return sum(register.version for register in node.registers)


def remember_unchecked(node: CoreState, head: Record, num_merges_before: int) -> None:
    """Remembers the unwitnessed work that ends with this merge, and is kept without a check.

    That happens if the node cannot evaluate, and if an observer follows a run's only member. An
    export of such work compares the model with the base instead, or says that nothing has checked
    it. The work of the owner's own node is not remembered.
    """
    if any(maker.is_owners for maker in head.credentials[:1]):
        return
    member = node.membership.members.get(head.synchronizer)
    name = name_and_id(head.synchronizer, member.name if member else "")
    work = UncheckedWork(head.synchronizer, name, num_merges_before, rollback.epoch(node))
    node.trial.kept_unchecked.setdefault(head.invite, work)


def review_unchecked(node: CoreState) -> None:
    """Forgets the unchecked work that a rollback has undone."""
    kept = node.trial.kept_unchecked
    if not (kept and node.has_intact_model):
        return
    for invite, work in list(kept.items()):
        if work.epoch != rollback.epoch(node) and num_merges(node) <= work.num_merges_before:
            del kept[invite]


def _is_equally_witnessed(one: Weight, other: Weight) -> bool:
    """Returns whether two lineages follow the same rollback, and have as many witnessed tokens."""
    return (one.epoch, one.tokens_witnessed) == (other.epoch, other.tokens_witnessed)


def _is_trusted(node: QuorumState, record: Record, lineage: Sequence[Record]) -> bool:
    """Returns whether a record needs no trial.

    Witnesses do not sign a merge's own tokens, and the limit on those follows from its parent. A
    witnessed record is therefore trusted only if `lineage` includes that parent.
    """
    is_witnessed = bool(record.witnesses) and (record.version == 1 or record is not lineage[0])
    if is_witnessed and _has_lapsed_witness(node, record):
        ours = [part for part in record.signers if part.peer == node.me]
        is_witnessed = _is_checked(node, record) or any(
            has_witnessed(node.signer, node.config, subject_of(record), part) for part in ours
        )
    is_own = record.invite == node.keyring.invite_of(node.me)
    return is_witnessed or is_own or _is_target(node, record)


def _has_lapsed_witness(node: QuorumState, record: Record) -> bool:
    """Returns whether the record's weight rests on a key that is no longer a member.

    That is a key that is revoked, or one whose invite has expired and which we do not know as a
    member. Such a key may have signed the record after it lost its membership.
    """
    shown = record.witnesses or (record.voucher.credentials if record.voucher else ())
    now_s = node.now + node.clock_offset_s
    for each in shown:
        is_revoked = node.orders.revocation_of(each.peer, each.invite)
        is_known = node.keyring.invite_of(each.peer) == each.invite
        if is_revoked or (each.grant.expires_at < now_s and not is_known):
            return True
    return False


def _is_target(node: QuorumState, record: Record) -> bool:
    """Returns whether the owner's rollback names the record, and so vouches for it."""
    return (record.version, record.digest) in targets_of(rollback.newest(node))


def _is_checked(node: QuorumState, record: Record) -> bool:
    """Returns whether this node holds the record, and it is not on trial."""
    chain = node.registers[record.fragment].chain
    is_held = chain is not None and chain.digest_at(record.version) == record.digest
    return is_held and record.digest not in node.trial.unchecked


def _precedes_unwitnessed_work(
    node: QuorumState, record: Record, lineage: Sequence[Record]
) -> bool:
    """Returns whether the lineage's unwitnessed work begins after this record.

    Earlier unwitnessed work by the same maker is counted again, even if we have checked it.
    Otherwise each check would grant that maker new slack.
    """
    is_of_another = record.invite != lineage[-1].invite
    return _is_trusted(node, record, lineage) or (is_of_another and _is_checked(node, record))


def _with_ours(register: QuorumRegister, records: Sequence[Record]) -> list[Record]:
    """Returns the donor's records, preceded by those of our own records that lead to them."""
    chain = register.chain
    first = records[0]
    if not chain or chain.digest_at(first.version - 1) != first.parent:
        return list(records)
    return [*(r for r in chain.records if r.version < first.version), *records]
