"""Ends a run: stops the learner, lets the last work be merged, and waits until the nodes agree.

A run is at its end once enough tokens are merged, the owner has signed the order `finish`, or the
bootstrap peer has sealed a model. Without that order, the owner can resume the run by amending its
length or by rolling it back.

`end_stages.py` lists the stages. A node is *drained* once it has nothing left to merge or to fetch.
It then compares the heads of its fragments with those of the other nodes. A model is *confirmed*
once another node was seen to end with it. It is *agreed* if it is confirmed, or if the owner's node
ends with it. An agreed model is *final* if it is confirmed, or if no *partner* is missing. Partners
are the members that have trained with us and not said that they leave.

The owner's node, which is the bootstrap peer, then *seals* the model. A member that returns later
adopts the sealed model, however much it has trained alone. Only a heavier model that is confirmed
breaks the seal, because the bootstrap peer may have missed the real end of the run. In the code,
`sealed_by == node.me` means that this node has sealed its model.

The seal also tells a member that the run is over. One that is still loading could not find that out
by itself, since it needs a learner to check unwitnessed work. It remembers the seal, so that it
does not train the run again once the others have left.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Protocol

from p2pdiloco.protocol import rollback
from p2pdiloco.protocol.actions import PauseLearner
from p2pdiloco.protocol.end_stages import TRANSITIONS, EndCause, EndStage
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Member
from p2pdiloco.protocol.names import name_and_id, name_list, shown_name
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import SEAL, Head, Heartbeat, Seal

RECENT_PEERS_MAX = 16
"""A node compares its final model with those of this many members, the most recently heard."""
LINGER_HEARTBEATS = 3
"""The longest wait, in heartbeats, for the others to show that they see the agreement too."""
ABSENT_S = 30.0
"""How long a silent member is still waited for, so that a short outage leaves nobody behind."""
STRAGGLERS_S = 120.0
"""How long a node keeps serving the final model to members that do not have it yet."""
ALONE_S = 45.0
"""How long a node whose model is not final keeps looking for a node with a newer one."""
MISSING_S = 3600.0
"""How long the owner's node waits for missing partners: enough to ask a friend to come back."""

_EXPLANATIONS = {
    EndStage.TRAINING: "",
    EndStage.MERGING: "merging the last work",
    EndStage.FETCHING: "fetching the newest model",
}

PARTNERS_MAX = 16
"""The most partners kept, preferring the recently heard. Any one can bring the swarm's model."""


class Progress(Protocol):
    """The part of `Strategy` that reports the run's progress. Its members are documented there."""

    @property
    def tokens_merged(self) -> int: ...
    @property
    def is_drained(self) -> bool: ...
    @property
    def is_behind(self) -> bool: ...
    @property
    def merges_when_resting(self) -> bool: ...
    @property
    def last_merge_s(self) -> float: ...

    def share_left(self, tokens: float) -> float: ...


class Ending:
    """Moves a node through the stages of the end of a run.

    `enter_or_leave` decides whether the run is at its end, and `advance` then takes the node from
    stage to stage. `explanation` tells the user what the end is waiting for, or how it went.
    """

    def __init__(self, node: CoreState, progress: Progress) -> None:
        self.node = node
        self._progress = progress
        self.explanation = ""
        self.partners = Partners(node)
        self.awaited: list[PeerId] = []
        """The missing partners for which the owner's node is waiting."""
        self._gives_up_partners = False
        self._drained_at = self._awaited_at = self._reviewed_at = node.now
        """When the node became drained, last waited for a missing partner, and last reviewed."""
        self._agreed_at: float | None = None
        """Since when the node has had no reason to wait, or None while it has one."""

    @property
    def is_finished(self) -> bool:
        return self.node.end.stage is EndStage.FINISHED

    @property
    def missing(self) -> list[PeerId]:
        """The silent partners that may hold the final model in place of ours."""
        return [] if is_confirmed(self.node) or self.node.end.sealed_by else self.partners.missing

    @property
    def is_final(self) -> bool:
        """Whether our model is agreed, and nobody is missing who may hold another."""
        return is_final_model(
            is_agreed=is_agreed(self.node),
            is_confirmed=is_confirmed(self.node),
            is_partner_missing=bool(self.missing),
        )

    def save(self) -> dict[str, Any]:
        """Returns who has ended with which model, and the partners to wait for after a restart.

        If the model has become final without its partners, none are saved. Otherwise a member that
        returned late could make the model provisional again.
        """
        end = self.node.end
        is_settled = self.is_final and (self.is_finished or end.sealed_by)
        is_final_alone = is_settled and not is_confirmed(self.node)
        return {
            "confirmed": end.confirmed,
            "agreed": end.agreed,
            "at_owner": end.at_owner,
            "seal": SEAL.dump_python(end.seal, mode="json"),
            "partners": [] if is_final_alone else self.partners.save(),
        }

    def resume(self, saved: Mapping[str, Any]) -> None:
        """Restores what `save` has returned, of which empty values may be missing."""
        end = self.node.end
        end.confirmed = list(saved.get("confirmed", ()))
        end.agreed = list(saved.get("agreed", ()))
        end.at_owner = list(saved.get("at_owner", ()))
        end.seal = SEAL.validate_python(saved.get("seal"))
        self.partners.resume(saved.get("partners", ()))

    def enter_or_leave(self) -> None:
        """Stops the learner when the end is reached, and resumes it if the end has moved."""
        node = self.node
        is_reached = self._is_reached()
        if is_reached == node.is_ending:
            return
        node.do(PauseLearner(is_reached))
        if is_reached:
            node.note("the run has reached its end")
            node.end.since = node.now
            self._move(EndCause.REACHED)
            self._seal_if_final()  # The agreement may be from before a restart.
        else:
            node.note("the run resumes")
            node.end.since = None
            self._move(EndCause.REOPENED)
            node.end.forget_agreement()
            self._gives_up_partners = False

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Accepts the bootstrap peer's seal, or breaks our own for a heavier confirmed model."""
        node = self.node
        if sender == node.config.bootstrap_peer:
            self._hear_bootstrap_peer(sender, heartbeat)
        if not node.is_ending:
            return
        had_sealed = node.end.sealed_by == node.me
        node.end.sealed_by = _sealer_after(node, sender, heartbeat)
        if had_sealed and node.end.sealed_by is None:
            self._move(EndCause.BEHIND)

    def give_up_partners(self) -> None:
        """Ends the waits for silent and unknown members, until the run is extended."""
        self._gives_up_partners = True
        self.awaited = []

    def take_seal(self, sealed: Seal) -> None:
        """Accepts the seal and ends the run, unless our model is heavier and may yet break it."""
        if rank_of(self.node.heads) <= rank_of(sealed.heads):
            self.node.end.seal = sealed
            self.node.end.at_owner = [head.digest for head in sealed.heads]
            self.enter_or_leave()

    def _hear_bootstrap_peer(self, peer: PeerId, heartbeat: Heartbeat) -> None:
        node = self.node
        member = node.membership.members.get(peer)
        if member and member.heartbeat and heartbeat.number <= member.heartbeat.number:
            return  # A newer heartbeat has overtaken this one.
        node.end.at_owner = [h.digest for h in heartbeat.heads] if heartbeat.is_drained else []
        if heartbeat.is_sealed:
            self.take_seal(Seal(heartbeat.heads, heartbeat.last_order))
        elif not heartbeat.is_ending:
            node.end.seal = None
            node.end.was_here_before = True

    def review_absences(self) -> None:
        """Updates the partners, and notices if we have slept. Call it once per heartbeat period."""
        node = self.node
        self.partners.beat()
        has_slept = node.now - self._reviewed_at > ABSENT_S * node.membership.slowness
        if has_slept and not self.is_finished:  # Nobody could be heard, so the waits start again.
            self._drained_at = node.now
        self._reviewed_at = node.now

    def advance(self) -> bool:
        """Moves through the stages of the end, and returns whether that is news for the others."""
        if not self.node.is_ending:
            return False
        before = self._announced
        self._advance()
        return self._announced != before

    @property
    def _announced(self) -> tuple[bool, bool, bool]:
        node = self.node
        return node.end.is_drained, is_confirmed(node), node.end.sealed_by == node.me

    def _advance(self) -> None:
        node = self.node
        if _has_seal_lapsed(node):
            node.end.sealed_by = None
        obstacle = self._obstacle()
        if obstacle:
            self._move(obstacle)
            return
        if not node.end.is_drained:
            self._move(EndCause.DRAINED)
            self._drained_at = node.now
        if node.end.sealed_by == node.me:
            self._finish()
        else:
            self._await_agreement()

    def _obstacle(self) -> EndCause | None:
        """Returns what keeps the node from ending with its current model, if anything does."""
        node = self.node
        if not node.has_intact_model:
            return EndCause.BEHIND
        if node.end.sealed_by == node.me:
            return None
        if not self._progress.is_drained:
            return EndCause.WORK_LEFT
        return EndCause.BEHIND if self._progress.is_behind else None

    def _move(self, cause: EndCause) -> None:
        """Makes a transition. Nothing else changes the stage."""
        end = self.node.end
        end.stage = TRANSITIONS[end.stage][cause]
        if not end.is_drained:
            self.explanation = _EXPLANATIONS[end.stage]
            self.awaited = []
            self._agreed_at = None

    def _is_reached(self) -> bool:
        end = self.node.end_tokens
        if self.node.orders.has_finish or seal_in_force(self.node):
            return True
        return end is not None and self._progress.tokens_merged >= end

    def _await_agreement(self) -> None:
        """Compares our model with the other nodes', and finishes when no reason to wait is left.

        In this order, the node waits for members that do not hold our model yet, for missing
        partners, for any node that could make the model final, and for the others to see the
        agreement too. Each wait has a time limit.
        """
        node = self.node
        heads = node.heads
        compared = self._heartbeats_to_compare()
        waited_s = (node.now - max(self._drained_at, self._awaited_at)) / node.membership.slowness
        agreeing = {m.peer: h for m, h in compared if h.is_drained and h.heads == heads}
        # Two members that have both missed the sealed model must not make their own one final.
        if (agreeing or self._agrees_with_itself) and not lacks_model(node):
            node.end.agreed = [head.digest for head in heads]
            if agreeing:
                node.end.confirmed = node.end.agreed
        self.awaited = []
        if node.config.is_owner:
            # A member that has no learner to check our model is itself waiting for our seal.
            compared = [(m, h) for m, h in compared if h.ready or h.is_drained or not h.is_checking]
        behind = [member for member, _ in compared if member.peer not in agreeing]
        if not node.end.sealed_by:
            behind += self._unheard()
        if behind and waited_s < STRAGGLERS_S + self._progress.last_merge_s:
            self._agreed_at = None
            names = name_list([self._name_of(member) for member in behind])
            self.explanation = f"waiting for {names} to confirm this model"
        elif self._may_await_partners() and self.missing:
            self._await_partners()
        elif self._looks_for_others():
            self._agreed_at = None
            self.explanation = "looking for other nodes that may hold a newer model"
        else:
            self._linger(agreeing.values())

    def _linger(self, agreeing: Collection[Heartbeat]) -> None:
        """Finishes once the others see the agreement too, and our learner has taken the model.

        Until then the learner may report steps that it has kept, which would be merged too. A
        member that hears nobody, as after a restart, listens for the whole `LINGER_HEARTBEATS`.
        """
        node = self.node
        if self._agreed_at is None:
            self._agreed_at = node.now
            self.explanation = "confirming the final model"
        learner_lags = node.learner_alive and any(r.installed != r.version for r in node.registers)
        is_late = node.now >= self._agreed_at + LINGER_HEARTBEATS * node.membership.heartbeat_s
        all_know = all(h.is_confirmed for h in agreeing) if agreeing else node.config.is_owner
        if is_late or (all_know and not learner_lags):
            self._finish()

    @property
    def _agrees_with_itself(self) -> bool:
        """Whether our model is agreed without a second node, because we are the owner's node.

        That does not hold in gossip without a learner, where we only have a lagging copy.
        """
        node = self.node
        return node.config.is_owner and (node.has_learner or not node.config.gossip)

    def _looks_for_others(self) -> bool:
        node = self.node
        has_time = node.now < self._drained_at + ALONE_S * node.membership.slowness
        return has_time and not (self.is_final or self._gives_up_partners)

    def _may_await_partners(self) -> bool:
        """Returns whether this node waits for missing partners.

        Only the owner's node waits, until the owner orders the end or a deadline nears.
        """
        node = self.node
        if self.is_finished or self._gives_up_partners or node.orders.has_finish:
            return False
        return node.config.is_owner and node.now < self._drained_at + MISSING_S

    def _await_partners(self) -> None:
        """Keeps waiting for the missing partners, and tells the user how to end the wait."""
        self.awaited = self.missing
        self._awaited_at = self.node.now
        self._agreed_at = None
        sentence = (
            f"waiting up to {MISSING_S / 60:.0f} min for {self._missing_names()}, who may have "
            "finished the run without this machine. `p2pdiloco join` there serves that model, and "
            "`p2pdiloco finish` here continues without it"
        )
        if sentence != self.explanation:
            self.node.note(sentence)
        self.explanation = sentence

    def _name_of(self, member: Member) -> str:
        if member.peer == self.node.config.bootstrap_peer:
            return "the owner"
        return name_and_id(member.peer, member.name)

    def _missing_names(self) -> str:
        return name_list(self.partners.names(self.missing))

    def _outcome(self) -> str:
        """Tells the user who has confirmed the model with which this node has finished."""
        if is_confirmed(self.node):
            return "other nodes have confirmed the final model"
        if self.is_final:
            return "this node has the final model"
        if lacks_model(self.node):
            return "this node could not fetch the final model"
        doubt = f", and {self._missing_names()} may hold another" if self.missing else ""
        return f"no other node could confirm that this is the final model{doubt}"

    def _finish(self) -> None:
        node = self.node
        self.explanation = self._outcome()
        if not self.is_finished:
            node.note(f"the run is finished; {self.explanation}")
            self._move(EndCause.SETTLED)
        self._seal_if_final()

    def _seal_if_final(self) -> None:
        if self.node.config.is_owner and self.is_final:
            self.node.end.sealed_by = self.node.me

    def _heartbeats_to_compare(self) -> list[tuple[Member, Heartbeat]]:
        """Returns the recently heard members with which we compare our model, and their heartbeats.

        A member that leaves is not replaced by another, because in a large swarm the older
        heartbeats are stale.
        """
        node = self.node
        return [
            (member, member.heartbeat)
            for member in node.membership.last_heard(RECENT_PEERS_MAX)
            if member.heartbeat
            and member.alive(node.now - ABSENT_S)
            and member.peer not in node.faulty
        ]

    def _unheard(self) -> list[Member]:
        """Returns the members that were just discovered, which may hold a newer model."""
        node = self.node
        # A member's incarnation is 0 until the first news of it arrives.
        unheard = (m for m in node.membership.members.values() if not m.incarnation)
        return [m for m in unheard if node.now < m.since + ABSENT_S and not m.left]


class Partners:
    """Remembers the training members that have not announced leaving.

    A node cannot tell whether a silent partner has gone, or whether it was offline itself while the
    partner trained on. At the end of a run, such a partner may hold the final model. So unlike the
    membership, this list survives any silence, and a restart.
    """

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._known: dict[PeerId, str] = {}
        """The name that each partner has given itself."""
        self.invite_names: Mapping[PeerId, str] = {}
        """At the bootstrap peer: the name that the owner gave to each member's invite."""

    def beat(self) -> None:
        """Updates the partners from the membership.

        A member that has left stays a partner if it ended with another model than ours.
        """
        node = self._node
        known = self._known
        for member in reversed(node.membership.last_heard(PARTNERS_MAX)):
            known.pop(member.peer, None)
            beat = member.heartbeat
            if beat is None or not beat.has_learner:
                continue
            if not member.left or (beat.is_drained and beat.heads != node.heads):
                known[member.peer] = beat.name
        for peer in list(known)[:-PARTNERS_MAX]:
            del known[peer]

    @property
    def missing(self) -> list[PeerId]:
        """The partners that are silent, and whose model would be accepted."""
        node = self._node
        return [
            peer
            for peer in sorted(self._known)
            if not (node.is_alive(peer) or peer in node.faulty)
            if not node.orders.revocation_of(peer, node.keyring.invite_of(peer))
        ]

    def names(self, peers: Iterable[PeerId]) -> list[str]:
        known = self._known
        return sorted({self.invite_names.get(p) or shown_name(p, known[p]) for p in peers})

    def save(self) -> list[list[str]]:
        return [[peer, name] for peer, name in sorted(self._known.items())]

    def resume(self, saved: Iterable[tuple[str, str]]) -> None:
        self._known = {PeerId(str(peer)): str(name) for peer, name in saved}


def is_confirmed(node: CoreState) -> bool:
    """Returns whether another node was seen to end with the model that we hold."""
    return node.is_ending and node.end.confirmed == [head.digest for head in node.heads]


def is_agreed(node: CoreState) -> bool:
    """Returns whether our model is confirmed, or we are the owner's node and end with it alone."""
    return node.is_ending and node.end.agreed == [head.digest for head in node.heads]


def is_delivered(node: CoreState) -> bool:
    """Returns whether our model is agreed, and the bootstrap peer has ended with it too."""
    return is_agreed(node) and node.end.at_owner == node.end.agreed


def seal_in_force(node: CoreState) -> Seal | None:
    """Returns the seal that we have accepted, unless the owner has resumed the run since."""
    seal = node.end.seal
    return seal if seal and seal.holds_under(node.orders) else None


def ending_owner(node: CoreState) -> Member | None:
    """Returns the owner's node if it is ready to end, in which case its model needs no check."""
    peer = node.config.bootstrap_peer
    member = node.membership.members.get(peer) if peer else None
    is_drained = member and member.heartbeat and member.heartbeat.is_drained
    return member if member and is_drained and member.alive(node.now) else None


def would_reopen(node: CoreState, tokens_total: int) -> bool:
    """Returns whether adopting a lineage of this many tokens would reopen a finished run.

    That is so if the lineage is short of the end, while our own model is sound and confirmed.
    Such a lineage may replace ours only once it has been trained to the end too.
    """
    if node.config.gossip or node.orders.has_finish:
        return False  # The end does not depend on the lineage.
    is_short = node.config.initial_tokens + tokens_total < (node.end_tokens or 0)
    return is_short and is_confirmed(node) and not any(r.is_corrupt for r in node.registers)


def is_final_model(*, is_agreed: bool, is_confirmed: bool, is_partner_missing: bool) -> bool:
    """Returns whether the model is agreed, and no missing node may hold another.

    The word of the owner's node alone is enough only while no partner is missing, because it may
    have been offline itself. A confirmation by another node is always enough.
    """
    return is_agreed and (is_confirmed or not is_partner_missing)


def is_saved_model_final(saved: Mapping[str, Any], digests: Sequence[str]) -> bool:
    """Applies `is_final_model` to the result of `Node.save`, for the model with these heads.

    A node that has stopped hears nobody, so every partner that it has saved is missing.
    """
    confirmed = saved.get("confirmed")
    agreed = saved.get("agreed")
    return is_final_model(
        is_agreed=agreed == list(digests),
        is_confirmed=confirmed == list(digests),
        is_partner_missing=bool(saved.get("partners")),
    )


def rank_of(heads: Sequence[Head]) -> tuple[int, int, int, int, list[str]]:
    """Returns the sort key of a whole model: its lineages' weight, or in gossip its rounds."""
    epoch = sum(h.epoch for h in heads)
    witnessed = sum(h.tokens_witnessed for h in heads)
    tokens = sum(h.tokens_total for h in heads)
    versions = sum(h.version for h in heads)
    return epoch, witnessed, tokens, versions, [h.digest for h in heads]


def lacks_model(node: CoreState) -> bool:
    """Returns whether the run is known to have ended with a better model than ours."""
    seal = seal_in_force(node)
    return seal is not None and rank_of(node.heads) < rank_of(seal.heads)


def _sealer_after(node: CoreState, sender: PeerId, heartbeat: Heartbeat) -> PeerId | None:
    """Returns the peer whose seal holds after this heartbeat, if any.

    The bootstrap peer's seal holds unless our own model is confirmed and heavier. Likewise, we drop
    our own seal for a trusted member's model that is confirmed and heavier. Heads that the owner's
    rollback rules out can neither seal nor break a seal.
    """
    sealer = node.end.sealed_by
    if not all(rollback.allows(node, p, head) for p, head in enumerate(heartbeat.heads)):
        return None if sealer == sender else sealer
    ours = rank_of(node.heads)
    theirs = rank_of(heartbeat.heads)
    if sender == node.config.bootstrap_peer:
        is_ours_better = is_confirmed(node) and ours > theirs
        return sender if heartbeat.is_sealed and not is_ours_better else None
    is_theirs_better = heartbeat.is_confirmed and theirs > ours and node.is_trusted(sender)
    return None if sealer == node.me and is_theirs_better else sealer


def _has_seal_lapsed(node: CoreState) -> bool:
    """Returns whether the sealing peer has fallen silent, or our own sealed model is incomplete."""
    sealer = node.end.sealed_by
    if sealer == node.me:
        return not node.has_intact_model
    return sealer is not None and not node.is_alive(sealer)
