"""Measures the distance to partners, in predictions and in parameters."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress

from p2pdiloco.errors import PeerError
from p2pdiloco.learn.predictions import prediction_distance, unpack_predictions
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.shell.interface import Expected
from p2pdiloco_daemon.training.shell.strategies.gossip.outer_step import GossipOuterStep
from p2pdiloco_daemon.training.shell.strategies.gossip.vectors import Vectors

COMPARE_S = 20.0
COMPARED_MAX = 4
"""At most this many partners are asked for their 32 KiB of predictions at a time."""
logger = logging.getLogger(__name__)


class DisagreementMonitor:
    def __init__(self, exchange: Exchange, vectors: Vectors, outer: GossipOuterStep) -> None:
        self._exchange = exchange
        self._vectors = vectors
        self._outer = outer
        self._step = 0
        self._distance: float | None = None
        """The mean Jensen-Shannon distance to the partners that were compared last."""
        self._distances = Curve()

    def on_learner(self, event: learners.LearnerEvent) -> None:
        if isinstance(event, messages.Evaluated):
            self._vectors.predictions = _sound(event.predictions)
        elif isinstance(event, messages.StepsDone):
            self._step = event.step

    def status(self) -> view.Disagreement:
        parameters, share = self._outer.distance or (None, None)
        return view.Disagreement(
            outputs=self._distance,
            parameters=parameters,
            parameters_share=share,
            curve=self._distances.points(),
        )

    async def compare(self, partners: Callable[[], Sequence[PeerId]]) -> None:
        """Compares predictions periodically, and adds a point whenever any have changed."""
        compared: list[bytes] = []
        while True:
            await asyncio.sleep(COMPARE_S)
            if self._vectors.predictions is None:
                continue
            told: list[bytes] = [self._vectors.predictions]
            distances = []
            for peer in partners()[:COMPARED_MAX]:
                with suppress(*Expected):
                    theirs = await self._exchange.predictions(peer)
                    mine = unpack_predictions(told[0])
                    distances.append(prediction_distance(mine, unpack_predictions(theirs)))
                    told.append(theirs)
            if distances and told != compared:
                compared = told
                self._distance = sum(distances) / len(distances)
                self._distances.add(self._step, self._distance)
                apart = self._outer.distance or (0.0, 0.0)
                logger.info(
                    "disagreement with %d partners: %.4f in outputs (Jensen-Shannon), "
                    "%.3f in parameters (%.2f %%)",
                    len(distances),
                    self._distance,
                    apart[0],
                    100 * apart[1],
                )


def _sound(predictions: bytes) -> bytes | None:
    """Returns None for the predictions of a diverged model, which cannot be compared."""
    with suppress(PeerError):
        unpack_predictions(predictions)
        return predictions
    return None
