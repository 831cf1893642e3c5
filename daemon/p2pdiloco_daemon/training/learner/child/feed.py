"""Tells the learner's loop when its trainer has something to learn from."""

from collections.abc import Sequence

from p2pdiloco_daemon.system.processes.channel import ChannelError
from p2pdiloco_daemon.training.learner import messages


class Feed:
    """The feed of a trainer that reads its own batches, and so never waits for the daemon."""

    @property
    def has_batch(self) -> bool:
        """Whether the trainer can take a step now."""
        return True

    def receive(self, command: messages.Learn) -> None:
        """Receives a piece of training data from the daemon. This base class expects none."""
        raise ChannelError("a share of a step, in a run that learns from text")

    def on_installed(self, version: int) -> None:
        """Notes that the trainer has received this version of the model."""

    def take_results(self) -> Sequence[messages.ShareProcessed]:
        """Returns the results that have not yet been sent to the daemon."""
        return ()


class EmptyFeed(Feed):
    """The feed of a node that has deleted the owner's rows, and restarts if the run resumes."""

    @property
    def has_batch(self) -> bool:
        return False

    def receive(self, command: messages.Learn) -> None:
        """Drops the episodes, as the restart would."""
