"""The gossip strategy: plans its rounds, and routes events to them."""

import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.errors import PeerError
from p2pdiloco.planning.adaptive import Measurements, Scale
from p2pdiloco.planning.gossip import plan_mixes
from p2pdiloco.protocol import events, learner
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Heartbeat, Message, Mixing
from p2pdiloco.strategies.base import Strategy
from p2pdiloco.strategies.gossip.last_mix import LastMix
from p2pdiloco.strategies.gossip.rounds import Gossiper, GossipStage
from p2pdiloco.strategies.gossip.transfer import GossipFetcher

UNSAVED = "in a round that was not on this node's disk when it ended"

NEWS_BEATS = 2
"""The count of a member's finished round arrives within this many heartbeats."""
UPLOADS_AWAITED = 3
"""The last mix may take this many times as long as its uploads should."""


@dataclass
class GossipState(CoreState):
    """A node's state, with the plan of adaptive gossip."""

    def replan(self) -> None:
        """Adapts the rounds to the newest measurements, in a run that has adaptive ones."""
        if not (self.config.gossip and (sizes := self.config.gossip.sizes)):
            return
        heard = [heartbeat for _, heartbeat in self.membership.ready(self.now)]
        uplinks = [self.uplink_mb_s if self.ready else 0.0, *(h.uplink_mb_s for h in heard)]
        num_members = max(1, len(self.ready_peers) + self.ready)
        measured = Measurements(
            steps_s=[s for s in (self.step_s, *(h.step_s for h in heard)) if s],
            uplinks=[1e6 * mb_s for mb_s in uplinks if mb_s],
            own_uplink=1e6 * self.uplink_mb_s,
            sync_s=0.0,
            scale=self._scale(heard, num_members) if self.config.autoscales else None,
        )
        if measured.steps_s:
            self.plan = plan_mixes(self.config.times, sizes, measured, num_members)

    def _scale(self, heard: Sequence[Heartbeat], num_members: int) -> Scale:
        """Returns the swarm's size and the run's length. An endless run counts as half done."""
        speeds = [each for each in (self.tokens_per_s, *(h.tokens_per_s for h in heard)) if each]
        tokens = self.end_tokens or 2 * self.learner.run_tokens
        return Scale(
            num_members=num_members,
            effective_members=num_members,
            has_spreader=False,
            own_step_s=self.step_s,
            batch_steps=self.config.batch_steps,
            own_least_steps=self.least_steps,
            pace_least_steps=self.pace_least_steps(heard),
            run_s=tokens / (num_members * statistics.median_low(speeds)) if speeds else 0.0,
        )

    @property
    def last_merge_s(self) -> float:
        """The time that the slowest member is given to upload its model in the last mix."""
        if not (self.plan and self.config.gossip and (sizes := self.config.gossip.sizes)):
            return 0.0
        return UPLOADS_AWAITED * min(len(self.ready_peers), sizes.group_max) * self.plan.dense_s


class GossipStrategy(Strategy):
    state_type = GossipState
    state: GossipState
    fetcher: GossipFetcher

    def __init__(self, state: GossipState):
        super().__init__(state)
        assert state.config.gossip
        self.fetcher = GossipFetcher(state)
        self.gossiper = Gossiper(state, self.fetcher, state.config.gossip)
        sizes, seed = state.config.gossip.sizes, state.config.gossip.seed
        self.last_mix = LastMix(state, sizes, seed) if sizes else None
        self._trained: deque[tuple[float, int]] = deque()
        """The times and tokens of the learner's last steps."""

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
        return self.state.tally.total // len(self.state.registers)

    def share_left(self, tokens: float) -> float:
        """Returns our share, taking each other learner to have as many uncounted tokens as ours."""
        state = self.state
        while self._trained and self._trained[0][0] < state.now - self._news_s():
            self._trained.popleft()
        pending = sum(state.ledger.pending) / len(state.registers)
        unheard, num = max(pending, sum(each for _, each in self._trained)), state.num_learners
        return (tokens - self.tokens_merged - pending - (num - 1) * unheard) / num

    def _news_s(self) -> float:
        return NEWS_BEATS * self.state.membership.heartbeat_s

    @property
    def is_drained(self) -> bool:
        return self.fetcher.adoption.is_open

    @property
    def is_behind(self) -> bool:
        return self.fetcher.adoption.better_model() is not None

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
                self.gossiper.records_fetched(event)
            case events.StateReached():
                self.gossiper.state_reached(event)
            case _:
                self.gossiper.handle(event)

    def receive(self, sender: PeerId, message: Message) -> None:
        match message:
            case Heartbeat():
                if any(head.tokens_total for head in message.heads):
                    raise PeerError("it claims merges, this run gossips")
                if self.heartbeats.receive(sender, message):
                    self.gossiper.heartbeat(sender, message)
            case Mixing():
                self._mixing(sender, message)
            case _:
                raise PeerError(f"it sent {message.kind}, but this run gossips")

    def poll(self, beats: bool) -> None:
        self.state.membership.changed.clear()  # only an election reads it
        adoption = self.fetcher.adoption
        if beats or not self.state.plan:
            self.state.replan()
        is_over = self.state.is_ending and (adoption.is_open or not self.gossiper.has_last_work)
        is_averaging = self._poll_last_mix(is_over, beats)
        adoption.is_open = is_over and not is_averaging
        if beats:
            self.gossiper.beat()
            adoption.beat()
        if not (adoption.is_open or is_averaging):
            self.gossiper.poll(beats)

    def announce_due(self, register: FragmentProgress) -> None:
        self.heartbeats.broadcast()

    def subscribers(self) -> Sequence[PeerId]:
        return self.gossiper.partners

    def ledger_restored(self) -> None:
        for register in self.state.registers:
            self.state.ledger.lose_after(register.index, register.version, UNSAVED)

    def describe(self, peers: str, activity: str) -> str:
        return f"Training with {peers}, without a synchronizer; this node {activity} and mixes."

    def describe_alone(self) -> str:
        return "mixing with nobody"

    def _mixing(self, sender: PeerId, message: Mixing) -> None:
        links = []
        for told in message.links:
            if self.last_mix and told.part == "local":
                self.last_mix.heard(sender, told)
            else:
                links.append(told)
        self.gossiper.mixing(sender, Mixing(tuple(links)))

    def _poll_last_mix(self, is_over: bool, beats: bool) -> bool:
        """Advances the last mix, and returns whether it is under way. It begins once our last round
        `is_over`."""
        if not (last := self.last_mix):
            return False
        if not self.state.is_ending:
            last.abandon()
        elif is_over and not (last.has_begun or last.is_busy):
            self.heartbeats.broadcast()  # our last tokens tell the others that the run is over
            last.begin()
        last.poll(beats)
        return last.is_busy

    def _learner_stopped(self, reason: str) -> None:
        state = self.state
        learner.mark_stopped(state, reason)
        for register in state.registers:
            learner.lose_pending(state, register.index, register.installed, learner.LEARNER_DIED)
            register.installed, register.handed, register.steps = None, None, 0
        self.gossiper.learner_stopped()
