"""Quorum merges, with gossip while the swarm is below its quorum."""

from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.wire import Message, Mixing
from p2pdiloco.strategies.gossip.below_quorum import BelowQuorum
from p2pdiloco.strategies.quorum.state import QuorumState
from p2pdiloco.strategies.quorum.strategy import QuorumStrategy


class HybridStrategy(QuorumStrategy):
    """Merges like `QuorumStrategy`, and mixes by gossip while too few members are online."""

    def __init__(self, state: QuorumState):
        super().__init__(state)
        self.below_quorum = BelowQuorum(state)

    def handle(self, event: events.Event) -> None:
        if isinstance(event, events.MixEvent):
            self.below_quorum.handle(event)
            return
        super().handle(event)
        if isinstance(event, events.LearnerStopped):
            self.below_quorum.learner_stopped()
        elif isinstance(event, events.FragmentInstalled):
            self.below_quorum.installed(event.fragment)

    def receive(self, sender: PeerId, message: Message) -> None:
        if isinstance(message, Mixing):
            self.below_quorum.mixing(sender, message)
        else:
            super().receive(sender, message)

    def describe(self, peers: str) -> str:
        if not self.below_quorum.active:
            return super().describe(peers)
        return (
            f"Training with {peers}, fewer than the quorum of {self.state.config.times.quorum}: "
            "nothing can be merged; until more are back, learners' values are mixed by gossip."
        )

    def _beat(self) -> None:
        super()._beat()
        self.below_quorum.beat()
