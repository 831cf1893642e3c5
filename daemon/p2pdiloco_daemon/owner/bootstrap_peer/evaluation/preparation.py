"""Evaluates the base model for the final result ahead of time, while the owner's learner is idle.

The result needs the base's loss on held-out examples, and its answers to a few prompts. Both are
remembered, so the result need not compute them again.

The loss is computed in pieces of one standard sample, so that it delays the start of training by at
most one piece.
"""

from contextlib import suppress

from p2pdiloco.node import Node
from p2pdiloco.planning.answers import answers_budget_s
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.held_out_evaluation import (
    EvaluationOptions,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import (
    ModelProcess,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.sample_sizes import SampleSizes
from p2pdiloco_daemon.training.shell.interface import Expected

_NOTHING = EvaluationOptions(sample_share=0.0)


class Preparation:
    """Knows how much of the base's result the learner has computed, and adds the next piece."""

    def __init__(
        self, node: Node, evaluator: Evaluator, model: ModelProcess, sizes: SampleSizes
    ) -> None:
        self._node = node
        self._evaluator = evaluator
        self._model = model
        self._sizes = sizes
        self._last_piece = _NOTHING
        """The last request that has succeeded. Its sample includes those of all earlier ones."""
        self._has_failed = False

    @property
    def share(self) -> float:
        """The size of the sample on which the learner has evaluated the base."""
        return self._last_piece.sample_share

    @property
    def is_due(self) -> bool:
        """Whether the learner is idle, and a piece is missing."""
        return self._next_piece() is not None

    async def add_piece(self) -> None:
        """Evaluates the piece that is due. After a failure, the rest is left to the result."""
        piece = self._next_piece()
        assert piece
        with suppress(*Expected):
            findings = await self._model.evaluate((), piece)
            if not findings.problem:
                self._last_piece = piece
                return
        self._has_failed = True

    def reset(self) -> None:
        """Starts over, for a learner that has restarted and so forgotten its losses."""
        self._last_piece = _NOTHING
        self._has_failed = False

    def _next_piece(self) -> EvaluationOptions | None:
        if not self._may_prepare():
            return None
        last = self._last_piece
        next_share = min(self.share + STANDARD_SAMPLE, self._sizes.for_result())
        if next_share > self.share:
            return last._replace(base=True, sample_share=next_share)
        if last.answers:
            return None
        answers_s = answers_budget_s(self._sizes.run_s())
        return last._replace(base=False, answers=True, answers_s=answers_s)

    def _may_prepare(self) -> bool:
        progress = self._node.read.progress()
        # A drained run has merged its last work, so its learner has nothing left to train. Before
        # the start, an evaluation process would take memory from a node that starts beside it.
        is_idle = progress.is_drained or (progress.awaits_start and self._model.has_learner)
        has_final_answers = self._evaluator.history.samples is not None
        return is_idle and not self._has_failed and not has_final_answers
