"""Runs the evaluation at the end of a run, on as many examples as its deadline leaves time for.

The final model gives the loss curve its last point, and the run its result. The result compares it
with the base model, by their losses and by their answers to the sample prompts. It usually has more
examples than the point; otherwise one evaluation serves both. If an earlier model may have been
better than the final one, that "contender" is evaluated as well.

`Preparation` evaluates the base ahead of time, while the owner's learner is idle. It does so in
pieces of one standard sample, so that it delays the start of training by at most one piece.

A `share` is the size of a sample, as a multiple of the task's standard sample. `standard_sample_s`
is the time that one model takes for that sample, or 0 while it is unknown. A model's `anchors` are
its weights.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress

from p2pdiloco.node import Node
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.duration import Work
from p2pdiloco.planning.evaluation import (
    RESULT_S_MAX,
    SAMPLE_SHARE_MIN,
    STANDARD_SAMPLE,
    UNKNOWN_SIZE,
    answers_budget_s,
    result_share,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.held_out_evaluation import (
    EvaluationOptions,
    Findings,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import ModelProcess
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


class FinalEvaluation:
    """Evaluates the final model, and estimates beforehand how long that will take.

    `time_left_s` returns the time until the export must begin, which is infinite without a
    deadline. With a deadline, `durations` predicts how long each part of the run takes.
    """

    def __init__(
        self,
        node: Node,
        evaluator: Evaluator,
        model: ModelProcess,
        sizes: SampleSizes,
        preparation: Preparation,
        time_left_s: Callable[[], float],
        durations: Work | None,
    ) -> None:
        self._node = node
        self._evaluator = evaluator
        self._model = model
        self._sizes = sizes
        self._preparation = preparation
        self._time_left_s = time_left_s
        self._durations = durations
        self._deadline_share = math.inf
        """The share to which the deadline has shrunk an evaluation of this `run`, if it has."""

    def expected_s(self) -> float:
        """Estimates how long `run` will take, so that a run with a deadline can stop in time.

        Near the deadline, a brief rise of this estimate ends the training for good. It therefore
        goes by the saved speed, which outlasts a pause or a restart of the learner.
        """
        assert self._durations
        training_left_s = self._node.read.speed().left_s
        if training_left_s is None:
            training_left_s = math.inf
        run_s = self._evaluator.trained_s + min(training_left_s, self._time_left_s())
        saved = self._evaluator.result_timing
        predicted_s = self._sizes.standard_sample_s or self._durations.standard_sample_s
        standard_sample_s = saved.standard_sample_s if saved else predicted_s
        # A longer run gets a larger sample.
        share = result_share(run_s, standard_sample_s, self._model.held_out)
        missing_base_share = max(0.0, share - self._evaluated_base_share())
        losses_s = standard_sample_s * (share + missing_base_share)
        return self._model.loading_s(self._durations.load_s) + losses_s + self._expected_answers_s()

    async def run(self) -> None:
        """Evaluates the final model for the curve's last point, and for the result.

        This class chooses the two samples. The `Evaluator` decides which models to evaluate, has
        `_evaluate` compute each, and records the findings.
        """
        self._deadline_share = math.inf
        await self._measure_speed_if_needed()
        planned_share = self._sizes.for_result()
        curve_share = self._evaluator.history.sample_share
        point_share = curve_share if self._can_continue_curve() else planned_share
        is_plan_a_guess = not self._sizes.standard_sample_s or self._model.held_out == UNKNOWN_SIZE

        def share_of_result() -> float:
            # The last point reveals the speed and the number of examples, which corrects a guess.
            # Otherwise we keep the plan, so that a new timing cannot cause a second evaluation.
            share = self._sizes.for_result() if is_plan_a_guess else planned_share
            return min(share, self._deadline_share)

        await self._evaluator.evaluate_final(self._evaluate, point_share, share_of_result)

    def _can_continue_curve(self) -> bool:
        """Returns whether there is a curve, and evaluation is fast enough for its sample.

        If not, the last point begins a new curve, since losses on different samples do not compare.
        An unknown speed counts as fast enough.
        """
        history = self._evaluator.history
        point_s = history.sample_share * self._sizes.standard_sample_s
        return bool(history.curve) and point_s <= RESULT_S_MAX

    async def _measure_speed_if_needed(self) -> None:
        """Times a process of unknown speed on the base, before it is given a large sample."""
        is_curve_large = self._evaluator.history.sample_share > STANDARD_SAMPLE
        if is_curve_large and not self._sizes.standard_sample_s:
            base_only = EvaluationOptions(base=True, sample_share=STANDARD_SAMPLE)
            with suppress(*Expected):  # The result then meets the same failure, and reports it.
                await self._evaluate(anchors=(), wanted=base_only)

    async def _evaluate(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates the model with these weights, if any, and the base if `wanted` asks for it.

        The deadline can shrink only a comparison of the two. Any other evaluation must keep its
        sample, because its loss is compared with earlier ones.
        """
        share = wanted.sample_share
        if self._sizes.standard_sample_s:
            self._sizes.save_speed()
            compares_with_base = bool(anchors) and wanted.base
            if compares_with_base:
                share = await self._find_share_in_stages(anchors, wanted)
        # Even the deadline's last seconds are shared among the answers of two or three models.
        left_s = self._time_left_s() / 3
        wanted = wanted._replace(
            answers_s=min(wanted.answers_s, left_s),
            trained_answers_s=min(wanted.trained_answers_s, left_s),
        )
        findings = await self._model.evaluate(anchors, wanted._replace(sample_share=share))
        if share < wanted.sample_share:
            self._deadline_share = share
        return findings

    async def _find_share_in_stages(
        self, anchors: Sequence[Vector], wanted: EvaluationOptions
    ) -> float:
        """Evaluates ever larger samples, and returns the share that the deadline allows.

        The speed so far can mislead, since the curve's few examples may be far shorter than the
        rest. Each stage's measured speed therefore sizes the next. The last stage is left to the
        caller. No work is lost, because the process remembers each example's loss.
        """
        history = self._evaluator.history
        evaluated_share = history.sample_share if history.curve else 0.0
        standard_sample_s = self._sizes.standard_sample_s
        least_gain = min(STANDARD_SAMPLE, self._model.held_out.least_result_share / 8)
        while True:
            affordable_share = self._affordable_share(evaluated_share, standard_sample_s)
            if affordable_share >= wanted.sample_share:
                return wanted.sample_share
            stage_share = self._model.held_out.rounded(max(affordable_share, SAMPLE_SHARE_MIN))
            if stage_share < evaluated_share + least_gain:
                return max(stage_share, evaluated_share)
            stage = wanted._replace(sample_share=stage_share)
            measured_s = await self._time_stage(anchors, stage, evaluated_share)
            # Losses that were saved before a restart make a stage look too fast. We therefore
            # keep the slower estimate.
            standard_sample_s = max(standard_sample_s, measured_s)
            evaluated_share = stage_share

    def _affordable_share(self, evaluated_share: float, standard_sample_s: float) -> float:
        """Returns the share that all models can reach in half of the spare time.

        The other half is the margin for examples that take longer than those so far. The answers
        get their time only once the sample is large enough for a result.
        """
        left_s = self._time_left_s()
        num_models = 2
        if self._evaluator.has_contender:
            # The contender comes last, and has yet to see the examples that the others have seen.
            left_s -= evaluated_share * standard_sample_s
            num_models = 3

        def share_in(spare_s: float) -> float:
            return evaluated_share + max(0.0, spare_s) / 2 / (num_models * standard_sample_s)

        # The answers get twice the base's time limit, or a longer forecast.
        answers_s = max(2 * answers_budget_s(self._sizes.run_s()), self._expected_answers_s())
        least_share = min(self._model.held_out.least_result_share, share_in(left_s))
        return max(least_share, share_in(left_s - answers_s))

    async def _time_stage(
        self, anchors: Sequence[Vector], stage: EvaluationOptions, evaluated_share: float
    ) -> float:
        """Evaluates the base and the final model, and returns the time per standard sample."""
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        await self._model.evaluate(anchors, stage)
        new_final_share = stage.sample_share - evaluated_share
        known_base_share = max(evaluated_share, self._evaluated_base_share())
        new_base_share = max(0.0, stage.sample_share - known_base_share)
        return (loop.time() - began_at) / (new_final_share + new_base_share)

    def _evaluated_base_share(self) -> float:
        """Returns the size of the sample on which the base has been evaluated so far."""
        history = self._evaluator.history
        return max(self._preparation.share, history.sample_share if history.base else 0.0)

    def _expected_answers_s(self) -> float:
        """Returns the forecast for the sample answers of all models, or 0 if there is none."""
        if self._durations is None:
            return 0.0
        answers_s = self._durations.answers_s + self._durations.trained_answers_s
        if self._evaluator.has_contender:
            answers_s += self._durations.trained_answers_s
        return answers_s
