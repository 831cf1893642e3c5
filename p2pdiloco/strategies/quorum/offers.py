"""Judges a lineage that a donor offers. `judge` is the only place that decides what to follow.

The caller has already checked the records' signatures and links. Afterwards, `transfer.py` decides
whether a lineage that may be followed is heavier than ours, and how to reach it.

The *maker* of unwitnessed work is the invite that has signed it. A *rival* is a member that has
trained alone while we did too, and that refuses our work.
"""

from dataclasses import dataclass, replace

from p2pdiloco.protocol.ending import ending_owner, would_reopen
from p2pdiloco.protocol.events import RecordsFetched
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.register import RevertCause
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.trust.verdicts import proof_against
from p2pdiloco.strategies.quorum import unwitnessed_work
from p2pdiloco.strategies.quorum.reverts import ordered_part, sound_part
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.unwitnessed_work import Rivals, UnwitnessedWork

BRIEF_S = 30.0
"""Unwitnessed work must have taken this long, and at least two periods, to be worth a trial.

That holds while the other members can merge with each other. Otherwise one member could keep all
the others busy with trials.
"""


@dataclass(frozen=True, slots=True)
class Follow:
    """The node may follow these records. They can end before the donor's head."""

    records: tuple[Record, ...]
    is_unchecked: bool = False
    """Whether they end with unwitnessed work that gets no trial."""


@dataclass(frozen=True, slots=True)
class Try:
    """The node may follow these records on trial, and the held-out loss then decides."""

    records: tuple[Record, ...]
    work: UnwitnessedWork


@dataclass(frozen=True, slots=True)
class Refuse:
    """The node must not follow the lineage to its head."""

    reason: str
    usable: tuple[Record, ...] = ()
    """The records before the refused ones."""
    work: UnwitnessedWork | None = None
    """The unwitnessed work that is refused, if that is the reason."""
    skips_maker: bool = False
    """Whether the work's maker loses its turn as synchronizer, as it will not build on our head."""


Judgement = Follow | Try | Refuse


def judge(node: QuorumState, offer: RecordsFetched, rivals: Rivals) -> Judgement:
    """Decides what to do with an offered lineage.

    The rules apply in order of precedence, and each sees only the records that earlier rules left.
    """
    register = node.registers[offer.fragment]

    # 1. The owner's rollback.
    records = ordered_part(node, offer.fragment, offer.records)
    if records is None:
        return Refuse("its lineage does not match the owner's orders")

    # 2. The bootstrap peer's seal, and the end of the run.
    objection = _objection_at_the_end(node, replace(offer, records=records))
    if objection:
        return Refuse(objection)

    # 3. Proof that a member is faulty, which does not count against a sealed model.
    if not node.end.sealed_by:
        records = sound_part(node, register, replace(offer, records=records))
    if records is None:
        return Refuse("its lineage rests on a faulty member")
    offer = replace(offer, records=records)

    # 4. The trial of a rival's lineage, or its outcome.
    objection = rivals.objection_to(offer)
    if objection:
        return Refuse(objection)

    # 5. Witnesses.
    if not _needs_witnesses(node, offer.peer):
        return Follow(records)
    if register.chain is None or register.index in node.rolling_back:
        return _judge_without_model(node, offer)
    work = unwitnessed_work.find(node, register, records)
    if work is None or not register.gains_from(records[-1].weight):
        return Follow(records)

    # 6. The held-out loss, for unwitnessed work that is worth a trial.
    return _judge_unwitnessed(node, offer, work, is_rivals=rivals.on_trial is not None)


def _objection_at_the_end(node: QuorumState, offer: RecordsFetched) -> str:
    """Returns why a node that has ended must not follow the offer; "" if it may."""
    if node.end.sealed_by == offer.peer:
        return ""
    if node.end.sealed_by:
        return "the run has ended with the bootstrap peer's model"
    revert = node.registers[offer.fragment].revert
    if revert and revert.cause is RevertCause.FINAL_MODEL and offer.peer != node.me:
        return "only the sealed model or this node's old one may replace the fragment"
    if offer.records and would_reopen(node, offer.records[-1].tokens_total):
        return "its lineage has not reached the end of the run"
    return ""


def _needs_witnesses(node: QuorumState, donor: PeerId) -> bool:
    """Returns whether the donor's merges must be either witnessed or put on trial.

    A node that is itself proven faulty needs neither, because it can never vouch for what it
    follows.
    """
    owner = ending_owner(node)
    is_trusted = donor in (node.me, node.end.sealed_by, owner and owner.peer)
    return node.config.is_robust and not is_trusted and not proof_against(node, node.me)


def _judge_without_model(node: QuorumState, offer: RecordsFetched) -> Judgement:
    """Judges for a node that has no model of its own to compare the loss with."""
    usable = tuple(unwitnessed_work.for_newcomer(node, offer))
    if len(usable) == len(offer.records):
        return Follow(usable)
    return Refuse("its unwitnessed work is not known to have passed a check", usable)


def _judge_unwitnessed(
    node: QuorumState, offer: RecordsFetched, work: UnwitnessedWork, is_rivals: bool
) -> Judgement:
    """Decides whether unwitnessed work is refused, followed without a trial, or tried."""
    register = node.registers[offer.fragment]
    records = offer.records
    usable = tuple(record for record in records if record.version < work.start)
    if work.flaw:
        return Refuse(f"its unwitnessed work is refused: {work.flaw}", usable, work)
    if not (is_rivals or node.refused_work.over(PeerId(work.invite), node.now)):
        return Refuse("its unwitnessed work has failed the check", usable, work)
    if _is_too_brief(node, register, work):
        reason = "it has merged alone while others can merge with each other"
        return Refuse(reason, usable, work, skips_maker=True)
    if _observes_only_member(node, register, work):
        return Follow(records, is_unchecked=True)
    if usable and _displaces_more_work(node, offer, usable[-1]):
        return Follow(usable)
    return Try(records, work)


def _displaces_more_work(node: QuorumState, offer: RecordsFetched, witnessed: Record) -> bool:
    """Returns whether a witnessed merge that we can reach outweighs a longer lineage of ours.

    That merge is then taken before the trial. Otherwise the trial would blame the unwitnessed work
    after it for the training that we lose by changing lineage.
    """
    register = node.registers[offer.fragment]
    chain = register.chain
    if chain is None or register.revert or register.failures or offer.fragment in node.trial.heads:
        return False
    versions = range(offer.records[0].version, witnessed.version + 1)
    snapshots = unwitnessed_work.credible_snapshots(node, offer)
    is_reachable = any(snapshot.version in versions for snapshot in snapshots)
    is_shorter = offer.records[-1].tokens_total < chain.tokens_total
    return is_reachable and is_shorter and witnessed.weight > chain.weight


def _is_too_brief(node: QuorumState, register: QuorumRegister, work: UnwitnessedWork) -> bool:
    """Returns whether the other members would lose more time in a trial than the work has taken."""
    period_s = pace.period_s(node)
    is_new = register.index not in node.trial.heads and not work.has_lapsed_witness
    is_brief = is_new and work.duration_s < max(BRIEF_S, 2 * period_s)
    return is_brief and not node.is_ending and len(node.training_invites() - {work.invite}) > 1


def _observes_only_member(
    node: QuorumState, register: QuorumRegister, work: UnwitnessedWork
) -> bool:
    """Returns whether we have no learner and only the maker trains, so a trial protects nobody."""
    if node.has_learner or register.index in node.trial.heads:
        return False
    head = register.chain.head if register.chain else None
    is_new = head is None or (head.invite == work.invite and not head.tokens_witnessed)
    return is_new and node.training_invites() <= {work.invite}
