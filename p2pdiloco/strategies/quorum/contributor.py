"""The contributor role, which answers rounds and accounts for this node's tokens.

A fragment has at most one `Offer`, for the newest round that has invited us. An offer passes
through these steps:

1. It waits until the learner holds the version on which the round builds.
2. The shell prepares the contribution.
3. We report to the synchronizer that the contribution is ready to be pulled.
4. When the learner receives the next version, the ledger settles its tokens as merged, rejected or
   lost.

In a round of two stages, an aggregator invites us, and `upstream` names the synchronizer above it.
A round's *fence* is its (term, attempt), and we decline a round if we have seen a higher one.
"""

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events, rollback
from p2pdiloco.protocol.actions import DropContribution, PauseLearner, PrepareContribution
from p2pdiloco.protocol.events import DeclineReason
from p2pdiloco.protocol.ids import PeerId, RoundId, sentence
from p2pdiloco.protocol.learning.learner import LEARNER_DIED, hand_over, mark_stopped
from p2pdiloco.protocol.ledger import BRANCH, NOT_ASKED
from p2pdiloco.protocol.register import Offer
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.signed.orders import targets_of
from p2pdiloco.protocol.trust import witnesses
from p2pdiloco.protocol.wire import ContributionReady, RoundDeclined, RoundOpened
from p2pdiloco.strategies.quorum import election, last_merge, planner
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.timing import gather_timeout_s

NOT_IN_TIME = "ready, but not before the round closed"
DISCOUNTED = "merged, but beyond the bounds on what counts"
OLD_FENCE = "an old term or attempt"
ATTEMPT_LEAP_MAX = 2**24
"""The largest jump in attempts that we accept.

A restarted node counts from 0, so it must accept large jumps. Timeouts would take years to count
this far, and larger jumps could exhaust the range of the number.
"""

TURNS_SEEN = 16
"""A member that made over half of this many recent merges may lead only if we elect it too."""


def round_opened(
    node: QuorumState, sender: PeerId, message: RoundOpened
) -> ContributionReady | None:
    """Joins or declines a round. Returns our report if it is ready for this opening already."""
    register = node.registers[message.round.fragment]
    round_id = message.round
    reason = reason_not_to_join(node, register, sender, message)
    if not reason:
        _time_invitation(node, register, message)
        reason = _reason_not_to_offer(node, register, sender, message)
    offer = register.offer
    if reason:
        decline(node, sender, round_id, reason, "" if message.upstream else message.parent)
        return None
    is_same_base = offer and (offer.parent == message.parent or not node.config.is_robust)
    # If the round has invited us before, we keep our offer. But if we have already reported that
    # offer to another opening of the round, a new contribution is made.
    if offer and offer.round == round_id and is_same_base:
        is_repeated = (offer.synchronizer, offer.opening) == (sender, message.opening)
        if is_repeated or not offer.report:
            offer.synchronizer = sender
            offer.opening = message.opening
            offer.is_dense = message.is_dense
            offer.upstream = message.upstream
            return offer.report
    register.fence = round_id.fence
    if offer:
        node.do(DropContribution(register.index))
    offer = Offer(round_id, sender, message.opening, parent=message.parent)
    offer.is_dense = message.is_dense
    offer.upstream = message.upstream
    register.offer = offer
    offer.held_until = node.stragglers.hold_answer_until() if node.stragglers.is_slow else None
    prepare_if_possible(node, register)
    return None


def release_held_offers(node: QuorumState) -> None:
    """Answers the rounds for which a slow learner has held back its answer long enough."""
    for register in node.registers:
        offer = register.offer
        if offer and offer.held_until is not None and node.now >= offer.held_until:
            offer.held_until = None
            prepare_if_possible(node, register)
            if not offer.preparing:
                failed(node, events.ContributionFailed(offer.round, DeclineReason.NO_NEW_STEP))


def _time_invitation(node: QuorumState, register: QuorumRegister, message: RoundOpened) -> None:
    """Records when we were invited.

    A merge is timed from its last opening, to leave out outages. In RL, the first invitation to a
    version also measures the step's work, and renews the plan.
    """
    if register.invited_to[0] != message.round.version:
        node.launch_seen_at = node.now
        if node.config.rolls_out and register.installed == register.version:
            node.work_s = node.now - register.installed_at
            planner.replan(node)
    invited_to = (message.round.version, message.opening)
    if register.invited_to != invited_to:
        register.invited_to = invited_to
        register.invited_at = node.now


def reason_not_to_join(
    node: QuorumState, register: QuorumRegister, sender: PeerId, message: RoundOpened
) -> str | None:
    """Returns why we cannot take part in the round at all, or None if we can.

    A sender that is behind or on another lineage is sent our newest record. Raises PeerError if the
    round's id is invalid.
    """
    round_id = message.round
    chain = register.chain
    if round_id.term != election.term_of(round_id.version, node.config.term_merges):
        raise PeerError("it opened a round under a term that its version does not belong to")
    if round_id.attempt > register.attempt_in(round_id.term) + ATTEMPT_LEAP_MAX:
        raise PeerError("it opened a round under an attempt far ahead of any seen")
    if not node.is_ready or chain is None:
        return "not taking part at the moment"
    reason = _reason_not_to_trust(node, register, sender)
    if reason:
        return reason
    if round_id.version <= chain.version:
        node.tell_head(sender, register)
        return f"already at v{chain.version}"
    if round_id.version > chain.version + 1:
        return f"still at v{chain.version}"
    if message.parent != chain.digest:
        node.tell_head(sender, register)
        return "on another lineage"
    if round_id.fence < register.fence:
        node.refuse(OLD_FENCE)
        return f"{OLD_FENCE}: {round_id.fence} is before {register.fence}"
    if not _may_lead(node, register, message.upstream or sender):
        return "it keeps leading rounds out of turn"
    return None


def _may_lead(node: QuorumState, register: QuorumRegister, peer: PeerId) -> bool:
    """Returns whether to join a round that this peer leads.

    Views of the membership differ while members come and go. We therefore also join a round whose
    leader we have not elected, unless that leader keeps taking the others' turns.
    """
    if not node.config.is_robust or not register.chain:
        return True
    invite = node.keyring.invite_of(peer)
    elected = node.elections.next_term(register).synchronizer
    if not elected or invite in (node.keyring.invite_of(node.me), node.keyring.invite_of(elected)):
        return True
    newest = register.chain.records[-max(TURNS_SEEN, 4 * node.config.term_merges) :]
    num_led = sum(record.invite == invite for record in newest)
    return 2 * num_led <= max(len(newest), TURNS_SEEN)


def _reason_not_to_trust(node: QuorumState, register: QuorumRegister, sender: PeerId) -> str | None:
    """Returns why the sender, or our own state of the fragment, cannot be trusted now."""
    if not node.is_trusted(sender):
        return "taken to be faulty" if sender in node.faulty else "banned for invalid data"
    if register.is_corrupt:
        return "its own state is being replaced"
    is_on_trial = register.index in node.trial.fragments
    return "checking what a member trained alone" if is_on_trial else None


def _reason_not_to_offer(
    node: QuorumState, register: QuorumRegister, sender: PeerId, message: RoundOpened
) -> str | None:
    """Returns why we have no contribution for a round that is otherwise valid, or None."""
    offer = register.offer
    round_id = message.round
    leader = message.upstream if message.upstream and node.config.adaptive else sender
    if offer and offer.synchronizer != sender and _offer_stands(node, offer, leader, round_id):
        return f"already in {offer.round} of {short_id(offer.synchronizer)}"
    if last_merge.is_made(node, register):
        return "the fragment has had its last merge"
    if not node.learner_alive:
        return DeclineReason.NOT_RUNNING
    if _sits_out(node, round_id):
        return DeclineReason.SLOW_UPLINK
    # A slow learner can offer its last snapshot even while it is stalled.
    if node.stall.is_stalled and not node.stragglers.is_slow:
        return "the learner stands still"
    is_too_late = node.is_ending and not node.step_s  # Its first step would be overwritten.
    answers_now = node.stragglers.is_slow and node.stragglers.hold_answer_until() is None
    if (answers_now or is_too_late) and register.installed != register.version:
        return DeclineReason.NO_NEW_STEP
    return None


def _sits_out(node: QuorumState, round_id: RoundId) -> bool:
    """Returns whether our slow uplink makes us skip this round. The fragments take turns."""
    stride = node.plan.stride if node.plan and not node.is_ending else 1
    return (round_id.version + round_id.fragment) % stride != 0


def _offer_stands(node: QuorumState, offer: Offer, leader: PeerId, round_id: RoundId) -> bool:
    """Returns whether our offer to another synchronizer stands against the round of `leader`.

    Only the elected peer may take the offer over. That holds even for the same round, which two
    peers may open while their views of the membership still differ.
    """
    is_current = offer.round.version == round_id.version and node.is_alive(offer.synchronizer)
    return (
        is_current
        and offer.synchronizer not in node.faulty
        and not node.elections.is_turn_of(leader, round_id)
    )


def decline(
    node: QuorumState, synchronizer: PeerId, round_id: RoundId, reason: str, parent: str = ""
) -> None:
    """Declines the round.

    `parent` is the digest of the record on which the round builds, or "" if we are not to sign. If
    it is our head, a member with a slow learner or uplink still signs the round as a witness. So
    does a member whose share of the rollouts was empty.
    """
    register = node.registers[round_id.fragment]
    witness = None
    lacks_step = reason is DeclineReason.NO_NEW_STEP
    is_mid_update = lacks_step and node.stragglers.is_slow and not node.stall.is_stalled
    may_witness = is_mid_update or reason is DeclineReason.SLOW_UPLINK
    if node.config.rolls_out and node.config.adaptive and register.local_steps:
        # Steps without any tokens mean that our share of the rollouts was empty.
        may_witness = not node.ledger.pending[register.index]
    is_on_head = register.chain and register.chain.digest == parent
    is_on_trial = register.index in node.trial.fragments
    if node.config.is_robust and may_witness and is_on_head and not is_on_trial:
        subject = node.trust.subject(register.index, parent, synchronizer)
        witness = witnesses.attest_as_bystander(node.signer, node.config, subject)
    if synchronizer != node.me:
        attempt = register.attempt_in(round_id.term)
        node.send(synchronizer, RoundDeclined(round_id, sentence(reason), attempt, witness=witness))
    elif register.round and register.round.id == round_id:
        register.round.decline(node.me, sentence(reason), witness)


def prepare_if_possible(node: QuorumState, register: QuorumRegister) -> None:
    """Asks the shell for our contribution, once the learner holds the round's base version."""
    offer = register.offer
    if not offer or offer.held_until is not None or offer.preparing:
        return
    if register.installed != offer.round.version - 1:
        return
    resume_for_last_step(node)
    if node.stops_learner and not (register.steps or _lacks_last_step(node, register)):
        failed(node, events.ContributionFailed(offer.round, DeclineReason.NO_NEW_STEP))
        return
    offer.preparing = True
    # We grant a request for a dense contribution only if the run is ending here too.
    is_dense = offer.is_dense and last_merge.is_dense(node, register)
    density = planner.density(node, register.index, is_dense=is_dense)
    # A slow learner in the middle of an update offers its last snapshot.
    at_once = node.stragglers.is_slow and (node.stragglers.is_in_update or node.takes_last_step)
    node.do(PrepareContribution(offer.round, node.config.blocks, at_once, density))


def resume_for_last_step(node: QuorumState) -> None:
    """At the end of the run, lets the learner continue for as long as a fragment lacks a step."""
    is_wanted = node.is_ending and any(_lacks_last_step(node, r) for r in node.registers)
    if node.is_ending and is_wanted != node.takes_last_step:
        node.do(PauseLearner(not is_wanted))
    node.takes_last_step = is_wanted


def _lacks_last_step(node: QuorumState, register: QuorumRegister) -> bool:
    """Returns whether the learner must take one more step to be in the fragment's last merge.

    A contribution needs at least one step. The last merge needs our contribution if it is
    dense, to collect our unsent work, or if it would otherwise be unwitnessed.
    """
    is_idle = register.installed == register.version > 0 and not register.steps
    is_needed = is_idle and (
        last_merge.is_dense(node, register) or _would_end_unwitnessed(node, register)
    )
    return is_needed and not last_merge.is_made(node, register)


def _would_end_unwitnessed(node: QuorumState, register: QuorumRegister) -> bool:
    """Returns whether the last merge would be unwitnessed unless our learner takes one more step.

    That is so if at most one other invite has steps to contribute. Every node would then have to
    check that merge in a trial.
    """
    if not (node.is_ending and node.end_tokens and node.config.is_robust and register.offer):
        return False
    if not 0 < node.step_s < gather_timeout_s(node) / 4 or len(node.training_invites()) < 2:
        return False  # The round would wait for our step in vain.
    p = register.index
    version = register.version
    here = ((invite, h) for invite, h in node.merge_partners() if h.heads[p].version == version)
    stepped = {invite for invite, heartbeat in here if heartbeat.local_steps[p]}
    return len(stepped) <= 1 and node.keyring.invite_of(node.me) not in stepped


def prepared(node: QuorumState, event: events.ContributionPrepared) -> ContributionReady | None:
    """Returns the signed report of our contribution, or None if the offer no longer stands."""
    register = node.registers[event.round.fragment]
    offer = register.offer
    if not offer or offer.round != event.round:
        return None
    register.offered_for = event.round.version
    report = ContributionReady(
        event.round, offer.opening, event.steps, event.tokens, event.num_bytes, node.step_s
    )
    subject = node.trust.subject(register.index, offer.parent, offer.upstream or offer.synchronizer)
    offer.report = node.trust.signed(report, subject, event.payload_digest)
    return offer.report


def failed(node: QuorumState, event: events.ContributionFailed) -> None:
    """Withdraws our offer, and declines its round."""
    register = node.registers[event.round.fragment]
    offer = register.offer
    if offer and offer.round == event.round:
        register.offer = None
        parent = "" if offer.upstream else offer.parent
        decline(node, offer.synchronizer, event.round, event.reason, parent)


def learner_stopped(node: QuorumState, reason: str) -> None:
    """Settles the pending tokens of a learner that has died, and withdraws its offers."""
    mark_stopped(node, reason)
    node.takes_last_step = False
    for register in node.registers:
        offer = register.offer
        if register.installed is not None:
            _settle(node, register, register.installed + 1, LEARNER_DIED)
        # If settling has cleared an offer whose round may still be open, we decline that round.
        if offer and not register.offer and offer.round.version > register.version:
            decline(node, offer.synchronizer, offer.round, DeclineReason.DIED)
        register.installed = None
        register.handed_digest = None
        register.steps = 0


def installed(node: QuorumState, event: events.FragmentInstalled) -> None:
    """Records that the learner has a new version, and settles its tokens on the previous one."""
    register = node.registers[event.fragment]
    pending = node.ledger.pending[register.index]
    assert event.tokens == pending, f"the learner counted {event.tokens} tokens, we {pending}"
    if register.installed is not None:
        _settle(node, register, register.installed + 1, NOT_ASKED, event.kept_tokens)
    register.installed = event.version
    register.steps = event.kept_steps
    register.installed_at = node.now
    register.loss_then = node.loss
    register.asks_for_time = False
    if register.has_skipped_install:
        # An earlier install was still under way when we skipped one, as after a fork. The learner
        # therefore lacks the state that the skip assumed, and is given the head again.
        register.has_skipped_install = False
        register.handed_digest = None
        if not register.catch_up:
            hand_over(node, register)
    prepare_if_possible(node, register)


def version_reached(node: QuorumState, register: QuorumRegister) -> None:
    """Books the new head in the ledger, and frees a contribution that is now obsolete."""
    if register.invited_to[0] == register.version > 0:
        planner.add_sync_time(node, node.now - register.invited_at)
    if register.chain and register.chain.head:
        _revise(node, register, register.chain.head)
    if register.offer and register.offer.round.version <= register.version:
        node.do(DropContribution(register.index))


def lineage_changed(node: QuorumState, register: QuorumRegister) -> None:
    """Revises the ledger after a fork, and drops a contribution made on the losing branch."""
    chain = register.chain
    offer = register.offer
    assert chain
    if register.index in node.rolling_back:
        target = targets_of(rollback.newest(node))[register.index]
        node.ledger.go_back(register.index, target.version)
    if offer:
        node.do(DropContribution(register.index))
        if offer.round.version - 1 != register.installed:
            register.offer = None
    for version in range(chain.base + 1, chain.version + 1):
        record = chain.record(version)
        assert record
        _revise(node, register, record)


def _revise(node: QuorumState, register: QuorumRegister, record: Record) -> None:
    """Applies a record to the ledger. Tokens that are still pending are settled on receipt."""
    if register.installed is None or record.version != register.installed + 1:
        node.ledger.revise(register.index, record.version, record.counted_tokens_of(node.me))


def branch_lost(node: QuorumState, register: QuorumRegister, first: int, last: int) -> None:
    """Accounts for the loss of versions `first` to `last` of our chain."""
    before = node.ledger.totals().lost.get(BRANCH, 0)
    for version in range(first, last + 1):
        node.ledger.revise(register.index, version, 0)
    if register.index in node.rolling_back:
        return  # A note would count only the newest of the versions that the rollback has undone.
    lost = node.ledger.totals().lost.get(BRANCH, 0) - before
    why = register.revert.reason if register.revert else "a heavier lineage has won"
    node.note(
        f"fragment {register.index}: {why}; "
        f"{last - first + 1} of our versions and {lost} tokens are lost"
    )


def _settle(
    node: QuorumState, register: QuorumRegister, version: int, otherwise: str, kept: int = 0
) -> None:
    """Settles the fragment's pending tokens under `version`, by that version's record.

    Unless the tokens were offered and the record exists, they are lost for the reason `otherwise`.
    The `kept` tokens stay pending.
    """
    record = register.chain.record(version) if register.chain else None
    offer = register.offer
    if offer and offer.round.version <= version:
        register.offer = None
    offered = offer.tokens if record and offer and offer.round.version == version else 0
    kind = "lost"
    reason = otherwise
    if record and offered:
        refusal = DISCOUNTED if record.tokens_of(node.me) else record.refusal_of(node.me)
        kind = "rejected"
        reason = refusal or NOT_IN_TIME
    node.ledger.settle(
        register.index,
        version,
        merged=record.counted_tokens_of(node.me) if record else 0,
        offered=offered,
        kind=kind,
        reason=reason,
        kept=kept,
    )
    if offer and not register.offer and not record:
        node.do(DropContribution(register.index))
