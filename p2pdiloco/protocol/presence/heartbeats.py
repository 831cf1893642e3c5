"""Builds and sends this node's heartbeats, and checks those of its peers."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ending import is_confirmed
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.learning.learner import is_loaded, is_loading
from p2pdiloco.protocol.learning.speed import is_behind, learning_speed
from p2pdiloco.protocol.membership import UNHURRIED_MEMBERS
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import (
    NAME_CHARS_MAX,
    NO_HEAD,
    PROTOCOL_VERSION,
    Head,
    Heartbeat,
    head_of,
    tag_of_peer,
)


class Heartbeats:
    """Sends heartbeats to a random audience, and to the peers that `subscribers` returns.

    A small swarm skips some heartbeats on slow links. It skips none to subscribers, and none while
    this node is joining or ending the run.
    """

    def __init__(self, state: CoreState, subscribers: Callable[[], Sequence[PeerId]]):
        self.state = state
        self.deadline = state.now
        self._subscribers = subscribers
        self._heads = [NO_HEAD] * len(state.registers)
        self._sequence = 0
        self._skipped_until: dict[PeerId, float] = {}
        """For each peer on a slow link, the time until which its heartbeats are skipped."""

    @property
    def is_due(self) -> bool:
        return self.state.now >= self.deadline

    def make_due(self) -> None:
        """Has the next heartbeat sent at the end of the current event, because there is news."""
        self.deadline = self.state.now

    def broadcast(self) -> None:
        """Sends this period's heartbeat, and sets the deadline for the next."""
        state = self.state
        membership = state.membership
        self.deadline = state.now + membership.heartbeat_s
        message = self._build()
        audience = membership.audience(state.now, state.rng)
        subscribers = dict.fromkeys(self._subscribers())
        self._review_skipping()
        for peer in audience:
            if peer in subscribers or peer not in self._skipped_until:
                self._send(peer, message)
        stranger = membership.take_unmet_peer()
        if stranger:
            state.send(stranger, message)
        report = self._without_sightings(message)
        for peer in subscribers:
            if peer not in audience:
                state.send(peer, report)

    def broadcast_news(self) -> None:
        """Works like `broadcast`, but skips nobody, for news that all members are waiting for."""
        self._skipped_until.clear()
        self.broadcast()

    def report_to(self, peer: PeerId) -> None:
        """Sends one peer an extra heartbeat now."""
        self._send(peer, self._without_sightings(self._build()))

    def check(self, heartbeat: Heartbeat) -> None:
        """Raises PeerError unless the heartbeat belongs to this run."""
        num = len(self.state.registers)
        if heartbeat.run_id != self.state.config.run_id:
            raise PeerError("it takes part in another run")
        if heartbeat.protocol_version != PROTOCOL_VERSION:
            raise PeerError(
                f"it speaks protocol {heartbeat.protocol_version}, this node {PROTOCOL_VERSION}; "
                "update the older one"
            )
        if len(heartbeat.heads) != num or len(heartbeat.local_steps) != num:
            raise PeerError(f"a heartbeat of {len(heartbeat.heads)} fragments, the run has {num}")

    def receive(self, sender: PeerId, heartbeat: Heartbeat) -> bool:
        """Updates the membership, and returns whether the heartbeat was new."""
        state = self.state
        is_newcomer = self._is_newcomer(sender, heartbeat)
        is_new = state.membership.heard(sender, heartbeat, state.now)
        if is_new and is_newcomer and (state.is_ready or state.config.is_owner):
            state.send(sender, self._build())
        return is_new

    def _review_skipping(self) -> None:
        """Decides whether heartbeats may be skipped at present, and ends the expired skips."""
        state = self.state
        membership = state.membership
        is_small = membership.tells_all(state.now)
        # Without our uplink, `Membership.stretch` is 1 for every peer, and nothing is skipped.
        membership.own_mb_s = state.uplink_mb_s if is_small else None
        is_steady = (state.is_ready or state.config.is_owner) and not state.is_ending
        skipped = self._skipped_until.items() if is_small and is_steady else ()
        self._skipped_until = {peer: until for peer, until in skipped if until > state.now}

    def _send(self, peer: PeerId, message: Heartbeat) -> None:
        """Sends a heartbeat, and decides how many of the following ones this peer does without.

        On a slow link, only one heartbeat in `stretch` is sent. The peer lengthens its timeout for
        us by the same factor, which it computes from the uplink that this message states.
        """
        state = self.state
        membership = state.membership
        state.send(peer, message)
        member = membership.members.get(peer)
        stretch = membership.stretch(member.uplink_mb_s) if member else 1
        if stretch > 1:
            self._skipped_until[peer] = state.now + (stretch - 0.5) * membership.heartbeat_s

    def _is_newcomer(self, sender: PeerId, heartbeat: Heartbeat) -> bool:
        """Returns whether this is the first heartbeat of a node that still lacks a fragment.

        Such a heartbeat is answered at once. In a large swarm, the newcomer might otherwise hear
        from nobody in time, and start from version 0.
        """
        member = self.state.membership.members.get(sender)
        known = member.heartbeat if member else None
        empty = any(head.version < 0 for head in heartbeat.heads)
        return empty and (known is None or known.incarnation < heartbeat.incarnation)

    def _without_sightings(self, message: Heartbeat) -> Heartbeat:
        """Drops the sightings in a large swarm, where they are most of a heartbeat's size."""
        is_large = len(self.state.membership.members) > UNHURRIED_MEMBERS
        return replace(message, sightings=()) if is_large else message

    def _build(self) -> Heartbeat:
        state = self.state
        log = state.orders
        self._sequence += 1
        may_be_awaited = state.awaits_start or state.data_size or log.roster.entries
        is_sealed = state.end.sealed_by == state.me
        return Heartbeat(
            run_id=state.config.run_id,
            protocol_version=PROTOCOL_VERSION,
            incarnation=state.config.incarnation,
            sequence=self._sequence,
            name=sentence(state.config.name)[:NAME_CHARS_MAX],
            ready=state.is_ready,
            uplink_mb_s=state.uplink_mb_s,
            step_s=state.step_s,
            tokens_per_s=state.tokens_per_s,
            speed=state.speed,
            learning_speed=learning_speed(state),
            is_behind=is_behind(state),
            is_loading=is_loading(state),
            local_steps=tuple(r.local_steps for r in state.registers),
            heads=tuple(map(self._head, state.registers)),
            sightings=state.membership.sightings(state.now, state.rng),
            attempts=tuple(state.attempt(r) for r in state.registers),
            asks_for_time=tuple(r.index for r in state.registers if r.asks_for_time),
            wants_credit=state.config.wants_credit,
            is_owner=state.config.is_owner,
            has_learner=state.has_learner,
            orders=(len(log.orders), log.checksum) if log.orders else None,
            suspicions=state.evidence.suspicions,
            proofs=tuple(map(tag_of_peer, state.proofs)),
            is_ending=state.is_ending,
            is_sealed=is_sealed,
            last_order=log.last_number if log and is_sealed else 0,
            is_drained=state.end.is_drained,
            is_confirmed=is_confirmed(state),
            tallies=state.tally.sample(state.me, state.rng),
            reading=state.reading,
            batches_tag=state.learner.batches_tag,
            is_checking=bool(state.trial.fragments),
            is_scoring=state.now < state.learner.excused_until,
            is_resting=state.learner.is_resting,
            least_steps=pace.least_steps(state) if pace.least_steps(state) > 1 else 0,
            shares_cores=state.learner.shares_cores,
            awaits_start=state.awaits_start,
            is_loaded=bool(may_be_awaited) and is_loaded(state),
            data_size=state.data_size,
            gradient_norm=state.learner.gradient_norm,
            waits=state.wait.left_s,
            refuses_work=state.now < state.trial.refuses_until,
        )

    def _head(self, register: FragmentProgress) -> Head:
        """Returns the head to announce, which during a trial is the last one that was checked.

        An unchanged `Head` object is reused, because receivers keep it.
        """
        kept = self._heads[register.index]
        chain = register.chain
        checked = self.state.trial.heads.get(register.index)
        if checked:
            return checked
        if chain and (kept.version, kept.digest) != (chain.version, chain.digest):
            kept = head_of(chain)
            self._heads[register.index] = kept
        return kept
