"""Feeds an RL trainer with its *share*, which is this node's part of each step's episodes.

The daemon sends a share in several `Learn` messages, each with one piece of its bytes.
"""

from collections.abc import Sequence
from dataclasses import asdict

from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco.tasks.rl.loop import RlLoop
from p2pdiloco.tasks.rl.shares import ShareResult, Shares
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.interface import Feed, Trainer


def feed_of(trainer: Trainer) -> Feed:
    """Returns the feed that suits this trainer: episodes for RL, and the plain `Feed` otherwise."""
    return EpisodeFeed(trainer.shares) if isinstance(trainer, RlLoop) else Feed()


class EpisodeFeed(Feed):
    """Reassembles the shares that arrive in pieces, and queues their episodes for the trainer."""

    def __init__(self, shares: Shares) -> None:
        self._shares = shares
        self._pieces = bytearray()
        """The part of the next share that has arrived so far."""

    @property
    def has_batch(self) -> bool:
        return self._shares.has_part

    def receive(self, command: messages.Learn) -> None:
        self._pieces += command.piece
        if command.is_last:
            episodes = map(unpack, messages.episodes_in(bytes(self._pieces)))
            self._pieces.clear()
            self._shares.add(command.step, episodes, command.growth)

    def on_installed(self, version: int) -> None:
        self._shares.set_version(version)

    def take_results(self) -> Sequence[messages.ShareProcessed]:
        return [_as_message(result) for result in self._shares.take_ended()]


def _as_message(result: ShareResult) -> messages.ShareProcessed:
    figures = asdict(result)
    figures["scores"] = " ".join(map(str, result.scores))
    return messages.ShareProcessed(**figures)
