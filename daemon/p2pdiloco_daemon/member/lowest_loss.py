"""Remembers a member's lowest held-out loss, to tell at the end whether its data was overfit.

The losses are those that the learner computes for the member's page, on the standard sample. The
lowest is stored beside the shards, so it survives a restart and is removed if the data changes.
"""

from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.learn.early_stopping import is_clearly_better
from p2pdiloco.learn.member_result import Rise
from p2pdiloco_daemon.member.score_files import read_scores, store_scores
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

LOWEST_FILE = "lowest.json"


class Lowest(BaseModel, frozen=True):
    """The lowest of a number of comparable losses."""

    score: HeldOutScore
    tokens: int
    """The run's merged tokens at the time of that loss."""
    num_candidates: int = 1

    def followed_by(self, score: HeldOutScore, tokens: int) -> "Lowest":
        """Adds a loss. One of another precision is not comparable, and begins the count anew."""
        if score.precision != self.score.precision:
            return Lowest(score=score, tokens=tokens)
        lowest = Lowest(score=score, tokens=tokens) if score.loss < self.score.loss else self
        return lowest.model_copy(update={"num_candidates": self.num_candidates + 1})

    def rise_to(self, final: HeldOutScore, final_tokens: int) -> Rise | None:
        """Returns the rise to the final model's loss on the same examples, if it is clear."""
        lowest = self.score
        is_alike = (lowest.precision, lowest.num_examples) == (final.precision, final.num_examples)
        if not (is_alike and is_clearly_better(lowest, final, self.num_candidates)):
            return None
        return Rise(
            lowest=lowest.loss,
            final=final.loss,
            num_examples=final.num_examples,
            run_share=min(1.0, self.tokens / max(1, final_tokens)),
        )


async def read_lowest(folder: Path) -> Lowest | None:
    return await read_scores(folder / LOWEST_FILE, Lowest)


async def keep_lowest(folder: Path, shell: NodeShell, evaluations: LocalEvaluations) -> None:
    """Follows the learner's evaluations and stores the lowest, until cancelled."""
    lowest = await read_lowest(folder)
    score = None

    def has_new_score() -> bool:
        return evaluations.newest is not score

    while True:
        await shell.changes.until(has_new_score)
        score = evaluations.newest
        assert score
        tokens = shell.node.read.progress().tokens_merged
        lowest = lowest.followed_by(score, tokens) if lowest else Lowest(score=score, tokens=tokens)
        await store_scores(folder / LOWEST_FILE, lowest)
