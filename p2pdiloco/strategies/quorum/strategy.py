"""The quorum strategy, which routes events and messages to a node's roles.

For each version of a fragment, an elected synchronizer merges what the contributors have learnt,
and every other node follows by applying that merge. This module also decides which peers get our
step counts, words the status sentence, and asks to have a round put off while this machine is busy.

`Strategy` documents the methods that `Node` calls.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from p2pdiloco.display import duration
from p2pdiloco.errors import PeerError
from p2pdiloco.pacing.pauses import PauseAllowance
from p2pdiloco.pacing.policies import Moment
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning import learner, pace
from p2pdiloco.protocol.ledger import BRANCH
from p2pdiloco.protocol.membership import REPORTERS_MAX
from p2pdiloco.protocol.state import Term
from p2pdiloco.protocol.unchecked_work import UncheckedWork
from p2pdiloco.protocol.wire import (
    Committed,
    ContributionReady,
    Disputed,
    GroupOpened,
    Heartbeat,
    Message,
    RoundDeclined,
    RoundOpened,
)
from p2pdiloco.strategies.base import Strategy
from p2pdiloco.strategies.quorum import (
    aggregator,
    contributor,
    last_merge,
    planner,
    spare_time,
    token_limits,
)
from p2pdiloco.strategies.quorum.due import has_last_work
from p2pdiloco.strategies.quorum.election import NUM_DEPUTIES
from p2pdiloco.strategies.quorum.follower import Follower
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.synchronizer import Synchronizer

_FREQUENT_EVENTS = (
    events.Woke,
    events.StepsDone,
    events.FragmentInstalled,
    events.MachineMeasured,
    events.RoundTripsMeasured,
)


class QuorumStrategy(Strategy):
    """Connects `Node` to the roles of synchronizer, contributor and follower.

    Every node has all three. The follower is the strategy's `fetcher`, and the contributor is a
    module of functions, because its state is in the registers.
    """

    state_type = QuorumState
    state: QuorumState
    fetcher: Follower

    def __init__(self, state: QuorumState):
        super().__init__(state)
        self.synchronizer = Synchronizer(state)
        self.fetcher = Follower(state, self.synchronizer)
        self._beats = self._renewed = False
        """Whether a heartbeat was due before this event, and whether the elections changed then."""
        self._early_invitations: dict[int, tuple[PeerId, RoundOpened]] = {}
        """For each fragment, an invitation that arrived before the merge on which it builds."""

    @property
    def deadline(self) -> float | None:
        deadlines = [r.round.deadline for r in self.state.registers if r.round]
        deadlines += [r.offer.held_until for r in self.state.registers if r.offer]
        return min((d for d in deadlines if d is not None), default=None)

    @property
    def holds_learner(self) -> bool:
        """Whether the learner has contributed to a synchronous round, and awaits its merge."""
        return self.state.config.blocks and any(
            r.offer and r.offer.preparing and r.offer.report and r.installed == r.version
            for r in self.state.registers
        )

    @property
    def is_drained(self) -> bool:
        state = self.state
        others = state.membership.ready(state.now)
        # Once the bootstrap peer has sealed the final model, no further work is merged.
        if state.end.sealed_by:
            return not self.fetcher.check.is_busy
        if self.fetcher.auditor.is_busy or self.fetcher.check.is_busy:
            return False
        return not any(
            (r.round and not r.round.upstream) or has_last_work(state, r, others)
            for r in state.registers
        )

    @property
    def last_merge_s(self) -> float:
        return last_merge.extra_time_s(self.state)

    def share_left(self, tokens: float) -> float:
        return token_limits.share_left(self.state, tokens)

    def pause_allowance(self) -> PauseAllowance | None:
        if self._early_invitations:  # A round is waiting for us to apply the merge before it.
            return None
        return spare_time.pause_allowance(self.state)

    @property
    def merges_when_resting(self) -> bool:
        return True

    def save(self) -> dict[str, Any]:
        speeds = self.state.speeds
        saved: dict[str, Any] = {"speeds": speeds.save()} if speeds.made_at_s else {}
        if self.state.trial.kept_unchecked:
            saved["unchecked"] = dict(self.state.trial.kept_unchecked)
        return saved

    def resume(self, saved: Mapping[str, Any]) -> None:
        if "speeds" in saved:
            self.state.speeds.resume(saved["speeds"])
        for invite, work in saved.get("unchecked", {}).items():
            self.state.trial.kept_unchecked[invite] = UncheckedWork(*work)

    def ledger_restored(self) -> None:
        self.fetcher.reverts.resume()
        if self.state.config.is_robust:
            # The node may have restarted from its fallback, which lacks the later merges.
            for register in self.state.registers:
                self.state.ledger.lose_after(register.index, register.version, BRANCH)

    def before_event(self) -> None:
        self._beats = self.heartbeats.is_due
        self._renewed = self.state.elections.update_candidates(self._beats)
        self.synchronizer.notice_sleep()

    def after_event(self, event: events.Event) -> None:
        self.fetcher.owner_rollback.follow()
        self.fetcher.changes.poll()
        renewed = self.state.elections.update_candidates(self._beats) or self._renewed
        if self.heartbeats.is_due:
            self.state.elections.reconsider_skipped()
        if renewed or self._beats or not _keeps_terms(event):
            self.synchronizer.update_owned()

    def poll(self, beats: bool) -> None:
        if beats:
            self._beat()
        elif self.state.config.fills_links and not self.state.plan:
            planner.replan(self.state)
        self._answer_early_invitations()
        contributor.release_held_offers(self.state)
        contributor.resume_for_last_step(self.state)
        self.fetcher.reverts.poll(beats)
        self.fetcher.check.poll(beats)
        self.synchronizer.poll()

    def _beat(self) -> None:
        planner.replan(self.state)
        token_limits.review_deferrals(self.state)
        self.synchronizer.check_timeout()

    def handle(self, event: events.Event) -> None:  # noqa: C901 (one case for each event)
        state = self.state
        synchronizer = self.synchronizer
        match event:
            case events.StepsDone() | events.MachineMeasured():
                self._update_requests_for_time()
            case events.LearnerStopped(reason):
                contributor.learner_stopped(state, reason)
            case events.FragmentInstalled():
                contributor.installed(state, event)
                # The steps that the learner has kept may already open the window.
                self._update_requests_for_time()
                register = state.registers[event.fragment]
                is_open = register.steps >= pace.window(state, register).opens
                if state.config.fills_links and is_open:
                    self.announce_due(register)
            case events.ContributionPrepared():
                self._contribution_prepared(event)
            case events.ContributionFailed():
                contributor.failed(state, event)
            case events.ContributionPulled():
                synchronizer.pulled(event)
            case events.PullFailed():
                synchronizer.pull_failed(event)
            case events.RoundMerged():
                self._round_merged(event)
            case events.GroupMerged():
                aggregator.aggregated(state, event)
            case events.MergeFailed():
                synchronizer.merge_failed(event)
            case events.MergeAudited():
                self.fetcher.auditor.audited(event)
            case events.AuditFailed():
                self.fetcher.auditor.failed(event)
            case events.FallbackKept():
                self.fetcher.fallback.answered(event)
            case events.ModelEvaluated():
                self.fetcher.check.evaluated(event)
            case events.RecordsFetched():
                self.fetcher.records_fetched(event)
            case events.StateReached():
                self.fetcher.state_reached(event)
            case events.StreamFailed(peer):
                self.fetcher.stream_failed(peer)
            case events.DispatcherIdle(reason):
                # The event occurs only in RL, whose runs have a single fragment.
                synchronizer.skip_synchronizer(state.registers[0], reason)
            case events.SharesDealt(version, due_s):
                state.registers[0].shares_late = (version, state.now + due_s)
            case events.CodeFailed(reason, pause_s):
                state.aside_until = max(state.aside_until, state.now + pause_s)
                state.note(f"this node steps aside for {duration(pause_s)}: {reason}")
                self.heartbeats.broadcast()
            case _:
                raise AssertionError(f"{event} in a run with synchronizers")

    def receive(self, sender: PeerId, message: Message) -> None:
        state = self.state
        match message:
            case Heartbeat():
                if self.heartbeats.receive(sender, message):
                    self.fetcher.heartbeat(sender, message)
                    self.synchronizer.heartbeat(sender, message)
                    self.synchronizer.announcer.heartbeat(sender, message)
            case Committed(record):
                state.check_fragment(record.fragment)
                self.fetcher.committed(sender, record, is_streamed=message.route == "stream")
                self.synchronizer.announcer.committed(sender, message)
            case Disputed(record):
                state.check_fragment(record.fragment)
                self.fetcher.auditor.disputed(sender, record)
            case RoundOpened(round_id):
                state.check_fragment(round_id.fragment)
                self._round_opened(sender, message)
            case GroupOpened(round_id):
                state.check_fragment(round_id.fragment)
                aggregator.group_opened(self.synchronizer, sender, message)
            case ContributionReady(round_id):
                state.check_fragment(round_id.fragment)
                self.synchronizer.report(sender, message)
            case RoundDeclined(round_id):
                state.check_fragment(round_id.fragment)
                self.synchronizer.declined(sender, message)
            case _:
                raise PeerError("it gossips, this run has synchronizers")

    def next_term(self, register: QuorumRegister) -> Term:
        return self.state.elections.next_term(register)

    def may_synchronize(self, peer: PeerId, register: QuorumRegister) -> bool:
        """Returns whether the peer is elected in our current attempt, or in a nearby one.

        Members that timed out at different moments disagree about the attempt.
        """
        if self.state.stands_aside:
            return False
        elected, term, attempt = self.next_term(register)
        near = range(max(0, attempt - NUM_DEPUTIES), attempt + NUM_DEPUTIES + 1)
        drawn = (self.state.elections.drawing(register.index, term, each).first for each in near)
        return peer == elected or peer in drawn

    def announce_due(self, register: QuorumRegister) -> None:
        synchronizer = self.next_term(register).synchronizer
        if synchronizer and synchronizer != self.state.me and self._should_report():
            self.heartbeats.report_to(synchronizer)

    def subscribers(self) -> Sequence[PeerId]:
        """Returns the next synchronizers, which need our step counts, and our rounds' deputies.

        In a small swarm, where every node hears every other anyway, it returns only the
        synchronizers of rounds that may be waiting for us.
        """
        state = self.state
        is_small = state.membership.tells_all(state.now)
        reported = [r for r in state.registers if r.chain and (self._is_awaited(r) or not is_small)]
        elected = {self.next_term(r).synchronizer for r in reported}
        others = sorted(peer for peer in elected if peer and peer != state.me)
        deputies = [] if is_small else self._deputies()
        return [*(peer for peer in others if self._should_report()), *deputies]

    def leave(self) -> Sequence[PeerId]:
        for register in self.state.registers:
            self.synchronizer.give_up(register, "this node leaves")
        return [*(r.offer.synchronizer for r in self.state.registers if r.offer), *self._deputies()]

    def describe(self, peers: str) -> str:
        state = self.state
        if state.stands_aside:
            return "Standing aside, because the run's code fails here."
        if state.lacks_quorum:
            return (
                f"Training with {peers}; {state.config.times.quorum} nodes are needed for a merge, "
                "so nothing is merged until more are here."
            )
        if state.deferrals:
            return f"Training with {peers}; {token_limits.DEFERRAL_EXPLANATION}."
        if state.trial.fragments:
            return f"Training with {peers}; this node is checking what one of them trained alone."
        partners = state.merge_partners()
        if partners and all(h.is_checking for _, h in partners):
            return (
                f"Training with {peers}; merges wait until one of them has checked "
                "the updates that a member trained alone."
            )
        return f"Training with {peers}."

    def describe_alone(self) -> str:
        if self.state.deferrals:
            return token_limits.DEFERRAL_EXPLANATION
        quorum = self.state.config.times.quorum
        return "merging only with itself" if quorum == 1 else f"{quorum} are needed for a merge"

    def _round_opened(self, sender: PeerId, message: RoundOpened) -> None:
        """Answers an invitation, or keeps it for later if the merge before it has not arrived yet.

        Invitations overtake merges where merges fill the links. Declining would cost us the
        period's work, and the round's grace window limits how long it waits for us.
        """
        state = self.state
        round_id = message.round
        # An invitation is normally for our version + 1, so here one merge is missing.
        is_early = round_id.version == state.registers[round_id.fragment].version + 2
        if is_early and state.config.fills_links and state.is_ready:
            self._early_invitations[round_id.fragment] = sender, message
            return
        report = contributor.round_opened(state, sender, message)
        if report:
            state.send(sender, report)

    def _answer_early_invitations(self) -> None:
        """Answers the kept invitations whose base version has arrived."""
        for fragment, (sender, message) in list(self._early_invitations.items()):
            if message.round.version <= self.state.registers[fragment].version + 1:
                del self._early_invitations[fragment]
                try:
                    self._round_opened(sender, message)
                except PeerError as error:
                    self.state.refuse(str(error), sender)

    def _contribution_prepared(self, event: events.ContributionPrepared) -> None:
        report = contributor.prepared(self.state, event)
        if not report:
            return
        offer = self.state.registers[event.round.fragment].offer
        assert offer
        if offer.synchronizer == self.state.me:
            self.synchronizer.report(self.state.me, report)
        else:
            self.state.send(offer.synchronizer, report)

    def _round_merged(self, event: events.RoundMerged) -> None:
        """Commits our own merge, and gives it to the learner."""
        register = self.state.registers[event.round.fragment]
        before = register.version
        self.synchronizer.merged(event)
        if register.version > before:
            self.state.merges += 1
            contributor.version_reached(self.state, register)
            learner.hand_over(self.state, register)

    def _update_requests_for_time(self) -> None:
        """Updates for which fragments this busy machine asks to have the round put off.

        If a request changes once its round is due, the synchronizer is told at once.
        """
        state = self.state
        if not state.config.times.slack_steps:
            return
        news = []
        for register in state.registers:
            had_asked = register.asks_for_time
            register.asks_for_time = self._asks_for_time(register)
            is_open = register.local_steps >= pace.window(state, register).opens
            if is_open and had_asked != register.asks_for_time:
                news.append(register)
        # This needs a second loop, because each heartbeat carries the requests of all fragments.
        for register in news:
            self.announce_due(register)

    def _asks_for_time(self, register: QuorumRegister) -> bool:
        """Returns whether the pacing policy wants the fragment's next round put off."""
        state = self.state
        opens, closes = pace.window(state, register)
        if register.installed is None or register.installed != register.version:
            return False
        moment = Moment(
            fragment=register.index,
            version=register.version + 1,
            steps=register.steps,
            tokens=state.ledger.pending[register.index],
            opens=opens,
            closes=closes,
            step_s=state.step_s,
            staleness_s=state.now - register.installed_at,
            loss_fall=max(0.0, (register.loss_then or 0.0) - (state.loss or 0.0)),
            pressure=state.pacer.pressure,
            forecast=state.pacer.forecast,
        )
        return state.pacer.asks_for_time(moment)

    def _is_awaited(self, register: QuorumRegister) -> bool:
        """Returns whether the fragment is due here, and no round has asked for it yet."""
        is_due = register.local_steps >= pace.window(self.state, register).opens
        return is_due and not register.offer

    def _should_report(self) -> bool:
        """Returns whether to send our step counts to a synchronizer this time.

        A random `REPORTERS_MAX` members are enough to find the median.
        """
        share = REPORTERS_MAX / max(1, len(self.state.membership.members))
        return share >= 1 or self.state.rng.random() < share

    def _deputies(self) -> list[PeerId]:
        state = self.state
        return [
            p for r in self.synchronizer.owned for p in state.elections.deputies(r) if p != state.me
        ]


def _keeps_terms(event: events.Event) -> bool:
    """Returns whether this event leaves unchanged which fragments we are elected to merge.

    The handler of a peer's heartbeat updates that by itself. A peer that has fallen silent or come
    back is noticed at our own next heartbeat.
    """
    if isinstance(event, events.MessageArrived):
        return isinstance(event.message, Heartbeat)
    return isinstance(event, _FREQUENT_EVENTS)
