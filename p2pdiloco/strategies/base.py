"""The interface between `Node` and a strategy.

A strategy receives events and peers' messages, and answers with actions and a deadline.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from p2pdiloco.pacing.pauses import PauseAllowance
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.presence.heartbeats import Heartbeats
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState, Term
from p2pdiloco.protocol.state_fetcher import StateFetcher, better_heads
from p2pdiloco.protocol.wire import Message


class Strategy(ABC):
    """Decides how the learners' work is combined. It requests actions with `state.do`.

    For each event, `Node` makes these calls in order:

    1. `before_event`.
    2. `handle` or `receive`, if the event concerns the strategy.
    3. `after_event`.
    4. `poll`, after sending a heartbeat if one is due.
    """

    state_type: ClassVar[type[CoreState]] = CoreState
    """The class of the state that `Node` creates for this strategy."""
    fetcher: StateFetcher
    """Catches up with the other nodes. Each subclass sets it."""

    def __init__(self, state: CoreState):
        self.state = state
        self.heartbeats = Heartbeats(state, self.subscribers)

    @property
    @abstractmethod
    def deadline(self) -> float | None:
        """The latest time for the next `poll`."""

    @abstractmethod
    def handle(self, event: events.Event) -> None:
        """Handles news about the learner or the machine, or the answer to a strategy's action."""

    @abstractmethod
    def receive(self, sender: PeerId, message: Message) -> None:
        """Handles a peer's message. Raises PeerError if the message breaks the protocol."""

    @abstractmethod
    def poll(self, beats: bool) -> None:
        """Advances the rounds. `beats` is true once per heartbeat period, for costlier work."""

    @abstractmethod
    def announce_due(self, register: FragmentProgress) -> None:
        """Tells the peers that are waiting for it that our learner has done a round's steps."""

    @abstractmethod
    def subscribers(self) -> Sequence[PeerId]:
        """Returns the peers that need the next heartbeat."""

    @abstractmethod
    def describe(self, peers: str) -> str:
        """Returns the status sentence, from a phrase such as "2 other members"."""

    @abstractmethod
    def describe_alone(self) -> str:
        """Returns a phrase for what happens while no peer can be reached."""

    @property
    def is_busy(self) -> bool:
        """Whether a round must still end before the node can count as settled."""
        return False

    @property
    def holds_learner(self) -> bool:
        """Whether a round keeps the learner from stepping."""
        return False

    @property
    def tokens_merged(self) -> int:
        """The run's progress: the tokens that have been merged into every fragment.

        During a change of lineage, this is the progress of the old model.
        """
        state = self.state
        if state.change:
            return state.config.initial_tokens + state.change.tokens_before
        return min(map(state.tokens_in, state.registers))

    def share_left(self, tokens: float) -> float:
        """Returns how many more tokens this learner must train for the swarm to reach `tokens`."""
        return tokens - self.tokens_merged

    def pause_allowance(self) -> PauseAllowance | None:
        """Returns how long this node's merges may pause for other work, if at all."""
        return None

    @property
    def merges_when_resting(self) -> bool:
        """Whether a resting learner's work will be merged without further steps."""
        return False

    @property
    def is_drained(self) -> bool:
        """At the end of the run: whether the last work is merged, as far as this node can tell."""
        return not self.is_busy

    @property
    def is_behind(self) -> bool:
        """At the end of the run: whether a member holds a model that is to replace ours."""
        return any(better_heads(self.state, register) for register in self.state.registers)

    @property
    def last_merge_s(self) -> float:
        """At the end of the run: the extra time that the uploads of the last merges may take."""
        return 0.0

    def next_term(self, register: FragmentProgress) -> Term:
        """Returns who makes the fragment's next version. That is nobody, without elections."""
        return Term(None, 0, 0)

    def may_synchronize(self, peer: PeerId, register: FragmentProgress) -> bool:
        """Returns whether this node would work for the peer on the fragment's next version."""
        return False

    def leave(self) -> Sequence[PeerId]:
        """Abandons open rounds, and returns the peers that would wait for this node."""
        return ()

    def save(self) -> dict[str, Any]:
        """Returns, as plain data, what `resume` needs after a restart."""
        return {}

    def resume(self, saved: Mapping[str, Any]) -> None:  # noqa: B027
        """Restores what `save` has returned."""

    def ledger_restored(self) -> None:  # noqa: B027
        """Corrects the ledger after it was loaded from disk."""

    def before_event(self) -> None:  # noqa: B027
        """Refreshes caches before an event."""

    def after_event(self, event: events.Event) -> None:  # noqa: B027
        """Refreshes what the event made stale, before a heartbeat depends on it."""
