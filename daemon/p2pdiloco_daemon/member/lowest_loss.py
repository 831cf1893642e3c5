"""Remembers a member's lowest held-out loss, to tell at the end whether its data was overfit.

The losses are those of the merged model, on the standard sample. The learner's own model would not
do, since it leans towards this member's data. The lowest is stored beside the shards, so it
survives a restart and is removed if the data changes.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.learn.early_stopping import is_clearly_better
from p2pdiloco.learn.member_result import Rise
from p2pdiloco_daemon.storage.files import logging_store_errors, read_json, write_json
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

LOWEST_FILE = "lowest.json"

logger = logging.getLogger(__name__)


class Lowest(BaseModel, frozen=True):
    """The lowest of a number of comparable losses."""

    score: HeldOutScore
    tokens: int
    """The run's merged tokens at the time of that loss."""
    epoch: int = 0
    """The number of the last rollback order before that loss."""
    num_candidates: int = 1

    def is_comparable(self, score: HeldOutScore, epoch: int) -> bool:
        """Whether a loss has the same precision and sample, and no rollback lies between."""
        own = self.score.precision, self.score.num_examples, self.epoch
        return own == (score.precision, score.num_examples, epoch)

    def followed_by(self, newest: Lowest) -> Lowest:
        """Adds a loss. One that is not comparable begins the count anew."""
        if not self.is_comparable(newest.score, newest.epoch):
            return newest
        lowest = newest if newest.score.loss < self.score.loss else self
        return lowest.model_copy(update={"num_candidates": self.num_candidates + 1})

    def rise_to(self, final: HeldOutScore, final_tokens: int, epoch: int = 0) -> Rise | None:
        """Returns the rise to the final model's loss on the same examples, if it is clear."""
        lowest = self.score
        is_comparable = self.is_comparable(final, epoch)
        if not (is_comparable and is_clearly_better(lowest, final, self.num_candidates)):
            return None
        return Rise(
            lowest=lowest.loss,
            final=final.loss,
            num_examples=final.num_examples,
            run_share=min(1.0, self.tokens / max(1, final_tokens)),
        )


async def read_lowest(folder: Path) -> Lowest | None:
    return await asyncio.to_thread(read_json, folder / LOWEST_FILE, Lowest)


async def keep_lowest(
    folder: Path,
    shell: NodeShell,
    evaluations: LocalEvaluations,
    evaluate_merged: Callable[[], Awaitable[HeldOutScore]],
) -> None:
    """Evaluates the merged model after each of the learner's own evaluations, until cancelled.

    Both count against the learner's budget for evaluations.
    """
    lowest = await read_lowest(folder)
    num_seen = 0

    def has_evaluated() -> bool:
        return evaluations.num_points > num_seen

    while True:
        await shell.changes.until(has_evaluated)
        num_seen = evaluations.num_points
        progress = shell.node.read.progress()
        if progress.is_ending or not progress.tokens_merged:
            continue
        try:
            score = await evaluate_merged()
        except P2PDilocoError as error:
            logger.warning("the merged model could not be evaluated: %s", error)
            continue
        if math.isfinite(score.loss):
            newest = Lowest(score=score, tokens=progress.tokens_merged, epoch=progress.epoch)
            lowest = lowest.followed_by(newest) if lowest else newest
            with logging_store_errors():
                await asyncio.to_thread(write_json, folder / LOWEST_FILE, lowest)
