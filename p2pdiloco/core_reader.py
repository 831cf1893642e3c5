"""Reads a core for the daemon, which never sees the core's state itself.

    progress = node.read.progress()

Reading changes nothing that the core will do, so its events alone determine its actions. Each
method returns a view of `views.py` or a plain value. Only `members`, `peers`, `rounds`, `speed`,
`count_training`, `activity`, `pause_allowance` and `next_roster` take longer in a larger swarm.
"""

from collections.abc import Collection
from types import MappingProxyType

from p2pdiloco import views
from p2pdiloco.pacing.pacer import Latency, NextSync
from p2pdiloco.pacing.pauses import PauseAllowance
from p2pdiloco.protocol import rollback
from p2pdiloco.protocol.ending import Ending, is_delivered, lacks_model
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.learning.learner import is_loaded, is_loading, is_training
from p2pdiloco.protocol.learning.speed import (
    SpeedBounds,
    is_behind,
    learning_speed,
    speed_in,
)
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.protocol.membership import SAMPLE_MAX, Member
from p2pdiloco.protocol.presence.attendance import Attendance, next_roster
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.protocol.signed.orders import Roster, RosterEntry, targets_of
from p2pdiloco.protocol.state import Term
from p2pdiloco.protocol.state_fetcher import returns_to_fallback
from p2pdiloco.protocol.unchecked_work import UncheckedWork
from p2pdiloco.protocol.wire import Head, Heartbeat, Seal, Speed
from p2pdiloco.strategies.base import Strategy


class CoreReader:
    """Builds the frozen views of one core, as its last event has left it."""

    def __init__(
        self, strategy: Strategy, ending: Ending, attendance: Attendance, speed_bounds: SpeedBounds
    ) -> None:
        self._state = strategy.state
        self._strategy = strategy
        self._ending = ending
        self._attendance = attendance
        self._speed_bounds = speed_bounds

    def now(self) -> float:
        """Returns the time of the last event."""
        return self._state.now

    # ---------------------------------------------------------------- the run and its model

    def progress(self) -> views.ProgressView:
        state = self._state
        return views.ProgressView(
            awaits_start=state.awaits_start,
            why_not_started=state.why_not_started,
            tokens_merged=self._strategy.tokens_merged,
            end_tokens=state.end_tokens,
            pauses_learner=state.pauses_learner,
            running_s=state.running_s,
            epoch=rollback.epoch(state),
            rollback_targets=tuple(targets_of(rollback.newest(state))),
            is_rolling_back=bool(state.rolling_back),
            is_changing_lineage=state.change is not None,
            has_unchecked_work=bool(state.trial.kept_unchecked),
            is_ending=state.is_ending,
            is_drained=state.end.is_drained,
            is_delivered=is_delivered(state),
            is_final=state.is_ending and self._ending.is_final,
            lacks_final_model=lacks_model(state),
            was_here_before_end=state.end.was_here_before,
            awaits_partners=bool(self._ending.awaited),
            end_explanation=self._ending.explanation,
        )

    def own_seal(self) -> Seal | None:
        """Returns the seal by which this bootstrap peer has named the final model, if it has."""
        state = self._state
        if state.end.sealed_by != state.me:
            return None
        return Seal(state.heads, state.orders.last_number)

    def speed(self) -> views.SpeedView:
        """Returns the sum of the members' speeds, and the time left that follows from it.

        Members claim their speeds in heartbeats, and `SpeedBounds` limits those by their merged
        work. A speed is *rough* while it covers too few steps to give a time left.
        """
        state = self._state
        heard = state.membership.recent_heartbeats(state.now)
        training = [(m, h) for m, h in heard if state.membership.counts_as_training(m, state.now)]
        claims = {member.peer: speed_in(heartbeat) for member, heartbeat in training}
        if is_training(state) and is_loaded(state):
            claims[state.me] = state.speed or Speed(0.0, is_rough=True)
        scale = 1.0
        if len(heard) >= SAMPLE_MAX and claims:  # Each member of the sample stands for several.
            num_training = len(state.membership.training(state.now)) + int(is_training(state))
            scale = num_training / len(claims)
        is_any_loading = is_loading(state) or any(heartbeat.is_loading for _, heartbeat in heard)
        are_steady = all(each.tokens_per_s and not each.is_rough for each in claims.values())
        speeds = self._speed_bounds.apply(claims)
        members = tuple(each.tokens_per_s for each in speeds if each.tokens_per_s)
        measured = sum(each.tokens_per_s for each in speeds if not each.is_rough)
        is_measured = measured > sum(members) / 2
        tokens_per_s = scale * sum(members)
        left_s = None
        if is_measured and state.end_tokens:
            left_s = max(0, state.end_tokens - self._strategy.tokens_merged) / tokens_per_s
        return views.SpeedView(
            members=members,
            tokens_per_s=tokens_per_s,
            is_measured=is_measured,
            left_s=left_s,
            is_complete=are_steady and not is_any_loading,
        )

    def pause_allowance(self) -> PauseAllowance | None:
        """Returns how long this node's merges may pause for other work, if at all."""
        return self._strategy.pause_allowance()

    def orders(self) -> views.OrdersView:
        log = self._state.orders
        return views.OrdersView(
            orders=tuple(log.orders),
            checksum=log.checksum,
            amendment=log.amendment,
            roster=log.roster,
        )

    def heads(self) -> tuple[Head, ...]:
        return self._state.heads

    def fragments(self) -> list[views.FragmentView]:
        return [self.fragment(register.index) for register in self._state.registers]

    def fragment(self, index: int) -> views.FragmentView:
        state = self._state
        register = state.registers[index]
        chain = register.chain
        return views.FragmentView(
            index=index,
            chain=Chain(chain.base, chain.base_digest, list(chain.records)) if chain else None,
            version=register.version,
            newest_seen=register.newest_seen,
            steps=register.steps,
            steps_on_version=register.local_steps,
            is_fetching=register.busy,
            is_catching_up=register.catch_up is not None,
            is_rolling_back=index in state.rolling_back,
            returns_to_fallback=returns_to_fallback(state, index),
            is_diverged=register.is_corrupt,
            times_damaged=register.damaged,
            mended_at=register.mended_at,
            contributes_to=register.offer.synchronizer if register.offer else None,
            aggregates_for=register.round.upstream if register.round else None,
        )

    # ---------------------------------------------------------------- this node's work

    def training(self) -> views.TrainingView:
        state = self._state
        decays = state.config.decays and state.end_tokens
        return views.TrainingView(
            is_ready=state.is_ready,
            is_loading=is_loading(state),
            is_settling=state.settling,
            has_learner=state.has_learner,
            is_learner_alive=state.learner_alive,
            is_stalled=state.stall.is_stalled,
            step_s=state.step_s,
            update_s=pace.least_steps(state) * state.step_s,
            tokens_per_s=state.speed.tokens_per_s if state.speed else 0.0,
            learning_speed=learning_speed(state),
            is_behind=is_behind(state),
            uplink_mb_s=state.uplink_mb_s,
            is_uplink_too_slow=state.is_uplink_too_slow,
            decay=decay_at(state.learner.run_tokens, state.end_tokens) if decays else None,
            member_factor=state.learner.member_factor if state.config.has_member_rates else None,
            amendment=state.learner.amendment,
        )

    def script(self) -> views.ScriptView:
        state = self._state
        return views.ScriptView(
            tokens=state.ledger.totals(),
            has_pending_tokens=any(state.ledger.pending),
            tokens_at_loop_end=state.learner.at_loop_end,
            batches_tag=state.learner.batches_tag,
        )

    def activity(self, peers: str) -> str:
        """Returns the status sentence, from a phrase such as "2 other members"."""
        with self._state.restoring_caches():
            return self._strategy.describe(peers)

    def activity_alone(self) -> str:
        """Returns a phrase for what happens while no peer can be reached."""
        return self._strategy.describe_alone()

    # ---------------------------------------------------------------- rounds

    def rounds(self) -> views.RoundsView:
        state = self._state
        with state.restoring_caches():
            period_s = pace.period_s(state)
        return views.RoundsView(
            recent=tuple(state.rounds),
            num_merges=state.merges,
            plan=state.plan,
            period_s=period_s,
            work_s=state.work_s,
            num_ready=len(state.ready_peers) + int(state.is_ready),
            lacks_quorum=state.lacks_quorum,
        )

    def terms(self) -> list[Term]:
        """Returns who makes the next version of each fragment."""
        with self._state.restoring_caches():
            return [self._strategy.next_term(each) for each in self._state.registers]

    def may_synchronize(self, peer: PeerId, fragment: int) -> bool:
        with self._state.restoring_caches():
            return self._strategy.may_synchronize(peer, self._state.registers[fragment])

    def gossip_partners(self) -> list[PeerId]:
        return list(self._strategy.subscribers()) if self._state.config.gossip else []

    def pacing(self) -> views.PacingView:
        pacer = self._state.pacer
        return views.PacingView(
            syncs=tuple(map(self._next_sync, self._state.registers)),
            pressure=pacer.pressure,
            served=pacer.served,
            quiet=self._latency(is_syncing=False),
            syncing=self._latency(is_syncing=True),
            num_answers=pacer.model.num_answers,
            times_relearned=pacer.model.relearned,
        )

    def _next_sync(self, register: FragmentProgress) -> NextSync:
        opens, closes = pace.window(self._state, register)
        decision = self._state.pacer.decisions.get(register.index)
        return NextSync(
            fragment=register.index,
            steps=register.local_steps,
            opens=opens,
            closes=closes,
            asks_for_time=register.asks_for_time,
            reason=decision.reason if decision else "nothing was measured yet",
        )

    def _latency(self, is_syncing: bool) -> Latency | None:
        pacer = self._state.pacer
        served = pacer.served
        if served is None:
            return None
        return Latency(
            bound_s=pacer.model.bound_s(served.load, is_syncing),
            late=pacer.model.late(served.load, is_syncing, served.target_s),
            coverage=pacer.model.coverage[is_syncing].share,
        )

    # ---------------------------------------------------------------- the other members

    def peers(self) -> frozenset[PeerId]:
        """Returns the peer ids of all nodes that the method `members` lists."""
        return frozenset(self._state.membership.members)

    def members(self) -> list[views.MemberView]:
        """Returns all members that this node knows, whether or not they live."""
        return [self._member(each) for each in self._state.membership.members.values()]

    def member(self, peer: PeerId) -> views.MemberView | None:
        member = self._state.membership.members.get(peer)
        return self._member(member) if member else None

    def last_heard(self, at_most: int = SAMPLE_MAX) -> list[views.MemberView]:
        """Returns the senders of the newest heartbeats, whether or not they still live."""
        return [self._member(each) for each in self._state.membership.last_heard(at_most)]

    def heard(self) -> list[tuple[views.MemberView, Heartbeat]]:
        """Returns the live members with their last heartbeats, or a sample in a large swarm."""
        heard = self._state.membership.recent_heartbeats(self._state.now)
        return [(self._member(member), heartbeat) for member, heartbeat in heard]

    def ready_heartbeats(self, at_most: int = SAMPLE_MAX) -> dict[PeerId, Heartbeat]:
        """Returns the heartbeats of `heard` whose senders can contribute."""
        heard = self._state.membership.ready(self._state.now, at_most)
        return {member.peer: heartbeat for member, heartbeat in heard}

    def unchecked_work(self) -> list[UncheckedWork]:
        """Returns the unwitnessed work that this node has kept without comparing the losses."""
        return list(self._state.trial.kept_unchecked.values())

    def count_training(self) -> int:
        """Returns the number of other members that train now."""
        return len(self._state.membership.training(self._state.now))

    def is_alive(self, peer: PeerId) -> bool:
        """Returns whether the peer is a live member, or this node."""
        return self._state.is_alive(peer)

    def credential_of(self, peer: PeerId) -> Credential | None:
        return self._state.keyring.credential_of(peer)

    def defences(self) -> views.DefencesView:
        state = self._state
        return views.DefencesView(
            flagged=MappingProxyType(dict(state.faulty)),
            proofs=frozenset(record.digest for record in state.proofs.values()),
            audits=MappingProxyType(dict(state.audits)),
            refusals=MappingProxyType(dict(state.refusals)),
            why_work_is_refused=state.trial.refusal,
        )

    def _member(self, member: Member) -> views.MemberView:
        state = self._state
        heartbeat = member.heartbeat
        serves_genesis = member.peer in state.config.genesis_donors
        return views.MemberView(
            peer=member.peer,
            heartbeat=heartbeat,
            last_news_at=member.last_news,
            overdue_s=state.now - member.alive_until,
            is_alive=member.alive(state.now),
            has_left=member.left,
            is_ready=member.ready,
            is_training=state.membership.counts_as_training(member, state.now),
            is_loading=member.alive(state.now) and bool(heartbeat and heartbeat.is_loading),
            is_owner=heartbeat.is_owner if heartbeat else serves_genesis,
            has_learner=heartbeat.has_learner if heartbeat else not serves_genesis,
            is_flagged=member.peer in state.faulty,
            is_trusted=state.is_trusted(member.peer),
            uplink_mb_s=member.uplink_mb_s,
        )

    # ---------------------------------------------------------------- members that are missing

    def attendance(self) -> views.AttendanceView:
        attendance = self._attendance
        return views.AttendanceView(
            absent=tuple(attendance.absent),
            awaited=tuple(attendance.awaited) if self._state.wait.reason else (),
            left_behind=tuple(attendance.left_behind),
            why_waiting=self._state.wait.reason,
        )

    def have_all_merged_since(self, state_digests: Collection[str]) -> bool:
        """Returns whether all who have joined are in the merges after these fragment states."""
        return self._attendance.have_all_merged_since(state_digests)

    def names_of(self, entries: Collection[RosterEntry]) -> str:
        return self._attendance.names(entries)

    def next_roster(
        self,
        invited: Collection[str],
        epochs: float | None,
        sample_tokens: int,
        downloading: Collection[str],
    ) -> Roster | None:
        """Returns the roster to sign now, or None if the one in force still holds."""
        return next_roster(self._state, invited, epochs, sample_tokens, downloading)

    def missing_partner_names(self) -> list[str]:
        partners = self._ending.partners
        return partners.names(partners.missing)
