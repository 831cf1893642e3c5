"""Routes events and messages to the rounds of gossip."""

from collections.abc import Sequence

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events, learner
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.wire import (
    Heartbeat,
    Message,
    Mixing,
)
from p2pdiloco.strategies.base import Strategy
from p2pdiloco.strategies.gossip.last_mix import LastMix
from p2pdiloco.strategies.gossip.rounds import Gossiper, GossipStage
from p2pdiloco.strategies.gossip.state import GossipState
from p2pdiloco.strategies.gossip.transfer import GossipFetcher

UNSAVED = "in a round that was not on this node's disk when it ended"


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

    @property
    def is_drained(self) -> bool:
        return self.fetcher.adoption.is_open

    @property
    def is_behind(self) -> bool:
        return self.fetcher.adoption.better_model() is not None

    def handle(self, event: events.Event) -> None:
        last = self.last_mix
        match event:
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
                raise PeerError(f"it speaks of a {message.kind}, this run gossips")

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
        """Returns whether it is under way. `is_over` says that our last round is."""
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
