"""Keeps what the bootstrap peer of `train` shows about the node that trains on the same machine."""

import math
from typing import NamedTuple

from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.status.figures import JsonObject


class NodeNews(NamedTuple):
    """What a supervised node reports in its event "loss", where it is a JSON array."""

    words: str = ""
    """The node's problems and its loss, for a line in the terminal."""
    is_training: bool = False
    loss: float | None = None
    """The training loss of the node's last steps."""
    page_url: str | None = None
    rollouts: JsonObject | None = None
    """The section `rollouts` of the node's status. Its last error is left out, because that could
    be too long for an event."""


class OwnTraining:
    """Turns a node's losses into a curve over the run's merged tokens."""

    def __init__(self) -> None:
        self.last_report = NodeNews()
        self.curve = Curve()
        self.loss: float | None = None
        """The mean training loss between the last two merges."""
        self._tokens: int | None = None
        self._sum = 0.0
        self._count = 0

    def take(self, news: NodeNews, tokens_merged: int) -> None:
        """Takes the node's news, and adds a point to the curve if more tokens were merged."""
        self.last_report = news
        if news.loss is None or not math.isfinite(news.loss):
            return
        self._sum += news.loss
        self._count += 1
        if tokens_merged != self._tokens:
            self.loss = self._sum / self._count
            self.curve.add(tokens_merged, self.loss)
            self._tokens = tokens_merged
            self._sum = 0.0
            self._count = 0
