"""Compares a model with the run's base, by their held-out losses and by their answers.

It needs no node, only a `LoadedModel` and the directory with the base's weights. A model is passed
as the anchors of its fragments.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import ANSWERS_S_MAX, STANDARD_SAMPLE
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.status.whole_run import GeneralResult, Sample
from p2pdiloco_daemon.storage.genesis_states import base_anchors
from p2pdiloco_daemon.system.progress import EXAMPLE, Count
from p2pdiloco_daemon.training.learner.comparison import compare
from p2pdiloco_daemon.training.learner.messages import HeldOutScore, Responses
from p2pdiloco_daemon.training.learner.supervision.learner import StoppedError
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LoadedModel

_ANSWERING = Count("Writing the sample answers", "model", total=2)


class EvaluationOptions(NamedTuple):
    """How to evaluate, and what to do besides evaluating the given anchors."""

    base: bool = False
    """Whether to evaluate the model before training too."""
    answers: bool = False
    """Whether to generate the answers to the sample prompts and the loss on the general chats,
    before and after training."""
    is_final: bool = False
    """Whether the run has ended, so that no later evaluation makes up for a failure."""
    sample_share: float = STANDARD_SAMPLE
    """The size of the sample, relative to the standard one."""
    answers_s: float = ANSWERS_S_MAX
    """The time in which the base may write its answers."""
    trained_answers_s: float = ANSWERS_S_MAX
    """The same for the given anchors."""
    loss: bool = True
    """Whether to compute the loss of the given anchors."""


class Findings(NamedTuple):
    """The results of one evaluation. Whatever was not asked for, or not reached, stays empty."""

    merged: HeldOutScore | None = None
    """The result of the given anchors. Its loss may be NaN."""
    base: HeldOutScore | None = None
    samples: tuple[Sample, ...] = ()
    problem: str | None = None
    """Why the evaluation ended before it had everything that was wanted."""
    sample_share: float = STANDARD_SAMPLE
    """The sample on which the results were computed."""
    general: GeneralResult | None = None
    """It comes with the samples, if the run has general chats."""


class HeldOutEvaluation:
    """Evaluates one model at a time, and remembers what it has found of the base."""

    def __init__(self, spec: RunSpec, directory: Path) -> None:
        self._spec = spec
        self._directory = directory
        self._count: Count | None = None
        self._base_scores: dict[float, HeldOutScore] = {}
        """The results of the base, by their samples."""
        self._base_responses: Responses | None = None

    def count(self, model: LoadedModel) -> Count | None:
        """Returns the progress of the evaluation that is under way in `model`, if there is one."""
        num_done, num_total = model.evaluations.counts
        if self._count and self._count.unit == EXAMPLE and num_total:
            return self._count._replace(done=num_done, total=num_total)
        return self._count

    async def evaluate(
        self, model: LoadedModel, anchors: Sequence[Vector], wanted: EvaluationOptions
    ) -> Findings:
        """Evaluates the anchors, if any, along with whatever `wanted` asks for.

        Raises P2PDilocoError if their loss cannot be computed, or if the model's process is
        stopped. Any other failure with the base or the answers becomes a `problem`.
        """
        found = Findings(sample_share=wanted.sample_share)
        has_loss = bool(anchors) and wanted.loss
        losses = _count_of_losses(has_loss, wanted)
        try:
            if has_loss:
                self._count = losses
                found = found._replace(merged=await _score_of(model, anchors, found.sample_share))
            try:
                if wanted.base:
                    self._count = losses._replace(part=losses.num_parts - 1)
                    found = found._replace(base=await self._base_score(model, found))
                if wanted.answers:
                    found = await self._with_answers(found, model, anchors, wanted)
            except StoppedError:
                raise
            except (OSError, P2PDilocoError) as error:
                return found._replace(problem=str(error))
            return found
        finally:
            self._count = None

    async def _base_score(self, model: LoadedModel, found: Findings) -> HeldOutScore:
        """Evaluates the base on the sample of `found`, unless a kept result is comparable."""
        score = self._base_scores.get(found.sample_share)
        if not (score and found.merged and score.precision == found.merged.precision):
            score = await _score_of(model, await self._base(), found.sample_share)
            self._base_scores[found.sample_share] = score
        return score

    async def _with_answers(
        self,
        found: Findings,
        model: LoadedModel,
        anchors: Sequence[Vector],
        wanted: EvaluationOptions,
    ) -> Findings:
        """Has the base answer, unless it has before, and then the anchors, if there are any."""
        if self._base_responses is None:
            self._count = _ANSWERING
            self._base_responses = await _responses_of(model, await self._base(), wanted.answers_s)
        if not anchors:
            return found
        self._count = _ANSWERING._replace(done=1)
        responses = await _responses_of(model, anchors, wanted.trained_answers_s)
        samples, general = compare(self._base_responses, responses)
        return found._replace(samples=samples, general=general)

    async def _base(self) -> list[Vector]:
        return await asyncio.to_thread(base_anchors, self._directory, self._spec)


async def _score_of(model: LoadedModel, anchors: Sequence[Vector], share: float) -> HeldOutScore:
    wants_answers = False
    return (await model.evaluate_anchors(anchors, wants_answers, share, ANSWERS_S_MAX)).score


async def _responses_of(
    model: LoadedModel, anchors: Sequence[Vector], budget_s: float
) -> Responses:
    wants_answers = True
    reply = await model.evaluate_anchors(anchors, wants_answers, STANDARD_SAMPLE, budget_s)
    return reply.responses


def _count_of_losses(has_model: bool, wanted: EvaluationOptions) -> Count:
    """Returns the count with which the losses of an evaluation begin. Each model is a part."""
    models = ["the final model" if wanted.is_final else "the model"] if has_model else []
    if wanted.base:
        models.append("the base model")
    return Count(f"Evaluating {' and '.join(models)}", EXAMPLE, num_parts=len(models))
