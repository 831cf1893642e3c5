"""What the bootstrap peer of `train` shows of the node that trains beside it."""

import math
from typing import NamedTuple

from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.status.figures import JsonObject


class NodeNews(NamedTuple):
    """A supervised node's event "loss", as a JSON array."""

    words: str = ""
    """Its faults and its loss, for a line in the terminal."""
    is_training: bool = False
    loss: float | None = None
    """That of its last steps."""
    page_url: str | None = None
    rollouts: JsonObject | None = None
    """That section of its status, without the error, which could overflow an event."""


class OwnTraining:
    """Turns a node's losses into a curve over the run's merged tokens."""

    def __init__(self) -> None:
        self.news, self.curve = NodeNews(), Curve()
        self.loss: float | None = None
        """The mean between the last two merges."""
        self._tokens: int | None = None
        self._sum, self._count = 0.0, 0

    def take(self, news: NodeNews, tokens_merged: int) -> None:
        self.news = news
        if news.loss is None or not math.isfinite(news.loss):
            return
        self._sum, self._count = self._sum + news.loss, self._count + 1
        if tokens_merged != self._tokens:
            self.loss = self._sum / self._count
            self.curve.add(tokens_merged, self.loss)
            self._tokens, self._sum, self._count = tokens_merged, 0.0, 0
