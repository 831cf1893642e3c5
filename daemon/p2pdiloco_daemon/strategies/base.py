"""What the daemon needs of a strategy: handlers for its actions and for the learner's events."""

from abc import ABC, abstractmethod

from p2pdiloco.protocol import actions, events
from p2pdiloco_bootstrap.peer_api import (
    GossipSource,
)
from p2pdiloco_daemon.learner import learner as learners
from p2pdiloco_daemon.shell import Shell
from p2pdiloco_daemon.status import view


class StrategyHandlers(ABC):
    served: GossipSource | None = None
    """What peers may fetch of this strategy, beside the node's storage."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._storage = shell.storage

    @abstractmethod
    def carry_out(self, action: actions.Action) -> None:
        """Starts one of the strategy's actions. Its answer is posted as an event."""

    def on_learner(self, event: learners.LearnerEvent) -> None:
        """Posts what the core has to know. Counters must reach it in their order."""
        post = self._shell.post
        match event:
            case learners.Ready():
                post(events.LearnerStarted())
            case learners.StepsDone():
                step_s = event.step_s / event.steps
                post(events.StepsDone(event.steps, event.tokens, step_s, event.loss))
            case learners.Installed() | learners.RoundLeft():
                post(events.FragmentInstalled(event.fragment, event.version, event.tokens))
            case learners.Died():
                post(events.LearnerStopped(event.reason))

    async def run(self) -> None:  # noqa: B027
        """Does the strategy's background work, if it has any, until it is cancelled."""

    def disagreement(self) -> view.Disagreement | None:
        """None where replicas are identical."""
        return None
