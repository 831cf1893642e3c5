"""The gossip strategy: plans its rounds, and routes events to them.

No node merges for the others. Each has a state of its own, which it mixes with a few partners in
every round (`rounds.py`). At the end of an adaptive run, the members average their models once more
(`last_mix.py`), in a mix whose exchanges have the part "local". In any run, all then adopt one
member's state, so that they finish with the same model (`adoption.py`).

`Strategy` documents the methods that `Node` calls.
"""

import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.errors import PeerError
from p2pdiloco.planning.adaptive import Measurements, Scale
from p2pdiloco.planning.gossip import MixSizes, plan_mixes
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning import learner, pace
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Heartbeat, Message, Mixing
from p2pdiloco.strategies.base import Strategy
from p2pdiloco.strategies.gossip.adoption import GossipFetcher
from p2pdiloco.strategies.gossip.last_mix import LastMix
from p2pdiloco.strategies.gossip.rounds import Gossiper, GossipStage

UNSAVED = "in a round that was not on this node's disk when it ended"
"""The ledger's reason for tokens that a restart has lost."""
NEWS_BEATS = 2
"""We hear of the tokens in a member's finished round within this many heartbeats."""


@dataclass
class GossipState(CoreState):
    """A node's state, with the plan of adaptive gossip."""

    def replan(self) -> None:
        """Plans the rounds from the newest measurements. Fixed rounds have no plan."""
        sizes = self._sizes
        if sizes is None:
            return
        heard = [heartbeat for _, heartbeat in self.membership.ready(self.now)]
        own_mb_s = self.uplink_mb_s if self.is_ready else 0.0
        uplinks_mb_s = [own_mb_s, *(heartbeat.uplink_mb_s for heartbeat in heard)]
        steps_s = [self.step_s, *(heartbeat.step_s for heartbeat in heard)]
        num_members = max(1, len(self.ready_peers) + int(self.is_ready))
        measured = Measurements(
            steps_s=[step_s for step_s in steps_s if step_s],
            uplinks=[1e6 * mb_s for mb_s in uplinks_mb_s if mb_s],
            own_uplink=1e6 * self.uplink_mb_s,
            sync_s=0.0,
            scale=self._scale(heard, num_members) if self.config.autoscales else None,
        )
        if measured.steps_s:
            self.plan = plan_mixes(self.config.times, sizes, measured, num_members)

    @property
    def _sizes(self) -> MixSizes | None:
        """The sizes of the transfers, if the run has adaptive rounds."""
        return self.config.gossip.sizes if self.config.gossip else None

    def _scale(self, heard: Sequence[Heartbeat], num_members: int) -> Scale:
        """Returns the swarm's size and the run's length, by which batch and rates are scaled. A run
        that has no end is taken to be half done."""
        reported = [self.tokens_per_s, *(heartbeat.tokens_per_s for heartbeat in heard)]
        speeds = [speed for speed in reported if speed]
        tokens = self.end_tokens or 2 * self.learner.run_tokens
        return Scale(
            num_members=num_members,
            effective_members=num_members,
            has_spreader=False,
            own_step_s=self.step_s,
            batch_steps=self.config.batch_steps,
            own_least_steps=pace.least_steps(self),
            pace_least_steps=pace.fastest_least_steps(self, heard),
            run_s=tokens / (num_members * statistics.median_low(speeds)) if speeds else 0.0,
        )


class GossipStrategy(Strategy):
    """Passes each event and message to the rounds, the last mix, or the fetcher of states."""

    state_type = GossipState
    state: GossipState
    fetcher: GossipFetcher

    def __init__(self, state: GossipState):
        super().__init__(state)
        plan = state.config.gossip
        assert plan
        self.fetcher = GossipFetcher(state)
        self.gossiper = Gossiper(state, plan)
        self.last_mix = LastMix(state, plan.sizes, plan.seed) if plan.sizes else None
        self._trained: deque[tuple[float, int]] = deque()
        """The time and the number of tokens of each of the learner's recent steps."""

    @property
    def deadline(self) -> float | None:
        return self.gossiper.deadline

    @property
    def is_busy(self) -> bool:
        return self.gossiper.is_busy or (self.last_mix is not None and self.last_mix.is_busy)

    @property
    def holds_learner(self) -> bool:
        return any(each and each.stage is GossipStage.MIXING for each in self.gossiper.rounds)

    @property
    def tokens_merged(self) -> int:
        """The tokens of all members' finished rounds, as far as we have heard of them."""
        # `tally` adds up the members' counts, which have each token once for every fragment.
        tallied = self.state.tally.total // len(self.state.registers)
        return self.state.config.initial_tokens + tallied

    def share_left(self, tokens: float) -> float:
        """Returns how many more tokens our learner should train, if the run ends at `tokens`.

        Other learners have trained tokens that we have not heard of yet. We assume that each of
        them has as many of those as ours has.
        """
        state = self.state
        while self._trained and self._trained[0][0] < state.now - self._news_s():
            self._trained.popleft()
        pending = sum(state.ledger.pending) / len(state.registers)
        recent = sum(step_tokens for _, step_tokens in self._trained)
        unheard = (state.num_learners - 1) * max(pending, recent)
        return (tokens - self.tokens_merged - pending - unheard) / state.num_learners

    def _news_s(self) -> float:
        """Returns how long it takes until we hear of a member's finished round."""
        return NEWS_BEATS * self.state.membership.heartbeat_s

    @property
    def is_drained(self) -> bool:
        return self.fetcher.adoption.is_open

    @property
    def is_behind(self) -> bool:
        return self.fetcher.adoption.better_model() is not None

    @property
    def last_merge_s(self) -> float:
        return self.last_mix.upload_s if self.last_mix else 0.0

    def handle(self, event: events.Event) -> None:
        last = self.last_mix
        match event:
            case events.StepsDone() if self.state.end_tokens:
                self._trained.append((self.state.now, event.tokens))
            case events.StepsDone() | events.MachineMeasured():
                pass
            case events.MixFetched() | events.MixFailed() if last and event.mix.part == "local":
                last.fetched(event)
            case events.RoundFinished() | events.RoundUnfinished() if (
                last and event.fragment in last.averaging
            ):
                self.gossiper.rounds[event.fragment] = None
                last.averaged(event)
                self.heartbeats.broadcast()
            case events.LearnerStopped(reason):
                self._learner_stopped(reason)
            case events.FragmentInstalled():
                self.gossiper.installed(event)
            case events.RecordsFetched():
                self.fetcher.records_fetched(event)
            case events.StateReached():
                self.gossiper.rounds[event.fragment] = None
                self.fetcher.state_reached(event)
            case _:
                self.gossiper.handle(event)

    def receive(self, sender: PeerId, message: Message) -> None:
        match message:
            case Heartbeat():
                # Only merge records give a head any tokens.
                if any(head.tokens_total for head in message.heads):
                    raise PeerError("it claims merges, but this run gossips")
                if self.heartbeats.receive(sender, message):
                    self.state.tally.take(message.tallies)
                    self.fetcher.heartbeat(sender, message)
            case Mixing():
                self._mixing(sender, message)
            case _:
                raise PeerError(f"it sent {message.kind}, but this run gossips")

    def poll(self, beats: bool) -> None:
        self.state.membership.changed.clear()  # Gossip has no election, which would read this.
        adoption = self.fetcher.adoption
        if beats or not self.state.plan:
            self.state.replan()
        # The end has three stages: our last round, the last mix if the run has one, and adoption.
        is_over = self.state.is_ending and (adoption.is_open or not self.gossiper.has_last_work)
        is_averaging = self._poll_last_mix(is_over, beats)
        adoption.is_open = is_over and not is_averaging
        if beats:
            self.gossiper.beat()
            adoption.beat()
        if not (adoption.is_open or is_averaging):
            self.gossiper.poll(beats)

    def announce_due(self, register: FragmentProgress) -> None:
        # A round ends once most members have said this, and not only the partners.
        self.heartbeats.broadcast_news()

    def subscribers(self) -> Sequence[PeerId]:
        return self.gossiper.partners

    def ledger_restored(self) -> None:
        for register in self.state.registers:
            self.state.ledger.lose_after(register.index, register.version, UNSAVED)

    def describe(self, peers: str) -> str:
        return f"Training with {peers}, by gossip."

    def describe_alone(self) -> str:
        return "mixing with nobody"

    def _mixing(self, sender: PeerId, message: Mixing) -> None:
        """Passes the reports about the last mix to it, and all others to the rounds."""
        links = []
        for report in message.links:
            if self.last_mix and report.part == "local":
                self.last_mix.heard(sender, report)
            else:
                links.append(report)
        self.gossiper.mixing(sender, Mixing(tuple(links)))

    def _poll_last_mix(self, is_over: bool, beats: bool) -> bool:
        """Advances the last mix, and returns whether it is under way. It begins once our last round
        `is_over`."""
        last = self.last_mix
        if last is None:
            return False
        if not self.state.is_ending:
            last.abandon()
        elif is_over and not (last.has_begun or last.is_busy):
            self.heartbeats.broadcast()  # Our last tokens tell the others that the run is over.
            last.begin()
        last.poll(beats)
        return last.is_busy

    def _learner_stopped(self, reason: str) -> None:
        state = self.state
        learner.mark_stopped(state, reason)
        for register in state.registers:
            learner.lose_pending(state, register.index, register.installed, learner.LEARNER_DIED)
            register.installed = None
            register.handed_digest = None
            register.steps = 0
        self.gossiper.learner_stopped()
