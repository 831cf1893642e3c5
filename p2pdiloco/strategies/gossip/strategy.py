"""Routes events and messages to the rounds of gossip."""

from collections.abc import Sequence

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events, learner
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.register import Register
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import (
    Heartbeat,
    Message,
    Mixing,
)
from p2pdiloco.strategies.base import Strategy
from p2pdiloco.strategies.gossip.rounds import Gossiper
from p2pdiloco.strategies.gossip.transfer import GossipFetcher

UNSAVED = "in a round that was not on this node's disk when it ended"


class GossipStrategy(Strategy):
    fetcher: GossipFetcher

    def __init__(self, state: CoreState):
        super().__init__(state)
        assert state.config.gossip
        self.fetcher = GossipFetcher(state)
        self.gossiper = Gossiper(state, self.fetcher, state.config.gossip)

    @property
    def deadline(self) -> float | None:
        return self.gossiper.deadline

    @property
    def is_busy(self) -> bool:
        return self.gossiper.is_busy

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
        match event:
            case events.StepsDone() | events.MachineMeasured():
                pass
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
                self.gossiper.mixing(sender, message)
            case _:
                raise PeerError(f"it speaks of a {message.kind}, this run gossips")

    def poll(self, beats: bool) -> None:
        self.state.membership.changed.clear()  # only an election reads it
        adoption = self.fetcher.adoption
        adoption.is_open = self.state.is_ending and (
            adoption.is_open or not self.gossiper.has_last_work
        )
        if beats:
            self.gossiper.beat()
            adoption.beat()
        if not adoption.is_open:
            self.gossiper.poll(beats)

    def announce_due(self, register: Register) -> None:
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

    def _learner_stopped(self, reason: str) -> None:
        state = self.state
        learner.mark_stopped(state, reason)
        for register in state.registers:
            learner.lose_pending(state, register.index, register.installed, learner.LEARNER_DIED)
            register.installed, register.handed, register.steps = None, None, 0
        self.gossiper.learner_stopped()
