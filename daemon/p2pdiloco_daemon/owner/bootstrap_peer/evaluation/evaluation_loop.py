"""Runs the bootstrap peer's evaluations one at a time, in the order that the schedule decides.

The schedule is `p2pdiloco.planning.evaluation`. This module gathers the facts for it, and hands its
jobs to the `Evaluator`.

The usual job adds a point to the curve of the merged model's held-out loss. The others evaluate the
base model or the final model, prepare the base's part of the final result, or check unwitnessed
work before the core keeps it.

The result compares the base model with the final one, by their losses and by their answers to the
sample prompts. A "share" is the size of a sample of held-out examples, in standard samples, and may
be above 1. A model's "anchors" are its weights. Without anchors, only the base is evaluated.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from p2pdiloco.node import Node
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.duration import Work
from p2pdiloco.planning.evaluation import (
    RESULT_S_MAX,
    SAMPLE_SHARE_MIN,
    STANDARD_SAMPLE,
    UNATTENDED_RUN_S,
    UNKNOWN_SIZE,
    Costs,
    Decision,
    Facts,
    HeldOutSize,
    Job,
    curve_share,
    expected_points,
    next_evaluation,
    result_share,
)
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child import (
    EvaluationHangs,
    EvaluationOptions,
    Findings,
    GaveWay,
    NotEnoughMemory,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.files.scores import ResultTiming
from p2pdiloco_daemon.owner.preflight.evaluation_forecast import EvaluationForecast
from p2pdiloco_daemon.system.waiting import Changes, first_of, is_set_within
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.shell.interface import Expected

POLL_S = 1.0
"""How often the schedule is consulted, unless something wakes the loop earlier."""
_UNPREPARED = EvaluationOptions(sample_share=0.0)

logger = logging.getLogger(__name__)


class Executors(Protocol):
    """The two places where evaluations run: the owner's learner, or else a child process."""

    held_out: HeldOutSize
    child_sample_s: float

    @property
    def uses_child(self) -> bool:
        """Whether evaluations currently run in a child process."""

    async def learner_costs(self) -> Costs | None:
        """Returns the learner's costs, or None if it is not ready."""

    async def evaluate(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates the anchors, if any, and whatever else `wanted` asks for. May raise GaveWay."""


class _Check(NamedTuple):
    """A model that the core has on trial, and the future that receives its result."""

    anchors: Sequence[Vector]
    answer: asyncio.Future[HeldOutScore | None]


class EvaluationLoop:
    """Gathers the facts for `next_evaluation`, and carries out the jobs that it chooses.

    `time_left_s` returns the time until a deadline needs the export to begin, and `work` is
    the forecast by which that deadline plans.
    """

    def __init__(
        self,
        node: Node,
        evaluator: Evaluator,
        executors: Executors,
        forecast: EvaluationForecast | None = None,
        time_left_s: Callable[[], float] = lambda: math.inf,
        work: Work | None = None,
    ) -> None:
        self.reason: str | None = None
        """The reason for the schedule's last decision."""
        self.changes = Changes()
        """Notified whenever a decision has been carried out."""
        self.skipping = asyncio.Event()
        """While it is set, nothing is evaluated, and whatever waits for a result goes on."""
        self._node = node
        self._evaluator = evaluator
        self._executors = executors
        self._forecast = forecast
        self._time_left_s = time_left_s
        self._work = work
        self._checks: deque[_Check] = deque()
        self._prepared = _UNPREPARED
        """The last preparation that has succeeded."""
        self._has_preparation_failed = False
        self._wake_up = asyncio.Event()
        self._has_base_failed = False
        self._last_point_at = 0.0
        self._last_point_tokens = 0
        self._last_point_epoch = 0
        self._child_elapsed_s = 0.0
        """The time in which a child was the executor. Its evaluations may take a part of that."""
        self._child_spent_s = 0.0
        self._last_child_s = 0.0
        """The time of the last point that a child has evaluated, with its load of the model."""
        self._was_interrupted = False
        self._standard_sample_s = 0.0
        """The executor's time for the standard sample, or 0 if that is unknown."""

    async def check(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        """Evaluates unwitnessed work ahead of all other jobs. Returns None if this machine
        cannot."""
        check = _Check(anchors, asyncio.get_running_loop().create_future())
        self._checks.append(check)
        self._wake_up.set()
        return await check.answer

    @property
    def has_check(self) -> bool:
        """Whether unwitnessed work is being checked, or waits for that."""
        return bool(self._checks)

    @property
    def has_small_curve(self) -> bool:
        """Whether the curve has fewer examples than a result may rest on."""
        return self._evaluator.scores.sample_share < self._executors.held_out.least_result_share

    def expected_result_s(self) -> float:
        """Estimates how long the evaluation at the end of a run with a deadline will take."""
        work = self._work
        assert work
        left_s = min(self._node.read.speed().left_s or math.inf, self._time_left_s())
        run_s = self._evaluator.trained_s + left_s
        standard_sample_s = self._standard_sample_s or work.standard_sample_s
        share = result_share(run_s, standard_sample_s, self._executors.held_out)
        missing_base_share = max(0.0, share - self._base_share())
        losses_s = standard_sample_s * (share + missing_base_share)
        return self._loading_s() + losses_s + self._expected_answers_s()

    def _loading_s(self) -> float:
        """Estimates the time until an evaluation can begin, since a child must load the model."""
        load_s = self._last_child_s or (self._work.load_s if self._work else 0.0)
        return load_s if self._executors.uses_child else 0.0

    def _expected_answers_s(self) -> float:
        """Estimates the time of the answers, which an earlier best model may have to give too."""
        work = self._work
        if work is None:
            return 0.0
        answers_s = work.answers_s + work.trained_answers_s
        if self._evaluator.has_contender:
            answers_s += self._loading_s() + work.trained_answers_s
        return answers_s

    def wake_up(self) -> None:
        """Makes the loop consult the schedule now, instead of at the next poll."""
        self._wake_up.set()

    async def run(self) -> None:
        """Consults the schedule and carries out its decisions, until cancelled."""
        self._last_point_at = _now()
        self._last_point_tokens = self._node.read.progress().tokens_merged
        self._last_point_epoch = self._node.read.progress().epoch
        polled_at = _now()
        while True:
            await self._until_next_poll()
            self._evaluator.tend_best_model()
            self._count_time(_now() - polled_at)
            polled_at = _now()
            if not self.skipping.is_set():
                await first_of(self._follow_schedule(), self.skipping.wait())
            if self.skipping.is_set():
                self._skip()
            self.changes.notify()

    async def _follow_schedule(self) -> None:
        decision = next_evaluation(self._facts(await self._refresh_costs()), _now())
        self.reason = decision.reason
        try:
            await self._carry_out(decision)
        except GaveWay as reason:
            logger.info("the evaluation is put off: %s", reason)

    def _skip(self) -> None:
        """Cuts the result short, and gives the checks no loss, so that the core keeps the work."""
        self.reason = "the evaluation is skipped"
        while self._checks:
            answer = self._checks.popleft().answer
            if not answer.done():
                logger.warning("work that a member did alone is kept without a check")
                answer.set_result(None)
        self._evaluator.cut_short()

    async def _until_next_poll(self) -> None:
        """Waits for the next poll or a wake-up."""
        await is_set_within(self._wake_up, POLL_S)
        self._wake_up.clear()

    def _count_time(self, seconds: float) -> None:
        """Adds to the run's length, and to the time that earns the child its budget."""
        if self._is_training() and not self._node.read.progress().awaits_start:
            self._evaluator.trained_s += seconds
        has_begun = self._is_training() or self._node.read.progress().tokens_merged > 0
        if self._executors.uses_child and has_begun:
            self._child_elapsed_s += seconds

    async def _refresh_costs(self) -> Costs | None:
        """Notes the executor's speed, and returns its costs, or None if it is not ready."""
        if self._executors.uses_child:
            self._standard_sample_s = self._executors.child_sample_s
            return Costs(self._child_elapsed_s, self._child_spent_s, self._standard_sample_s)
        costs = await self._executors.learner_costs()
        if costs is None:  # A learner that starts again has forgotten the examples' results.
            self._prepared = _UNPREPARED
            self._has_preparation_failed = False
        elif self._forecast and self._node.read.progress().awaits_start:
            self._standard_sample_s = self._forecast.full_sample_s
        else:
            self._standard_sample_s = costs.standard_sample_s
        return costs

    def _facts(self, costs: Costs | None) -> Facts:
        evaluator = self._evaluator
        progress = self._node.read.progress()
        new_tokens = progress.tokens_merged - self._last_point_tokens
        return Facts(
            costs=costs,
            is_check_waiting=bool(self._checks),
            lacks_result=self._lacks_result(),
            may_prepare=self._next_preparation() is not None,
            prepared_share=self._prepared.sample_share,
            is_training=self._is_training(),
            has_new_model=evaluator.has_new_model,
            is_rolled_back=progress.epoch != self._last_point_epoch,
            sample_share=self._curve_share(),
            lacks_base=evaluator.scores.base is None and not self._has_base_failed,
            last_point_at=self._last_point_at,
            progress=new_tokens / (progress.end_tokens or math.inf),
        )

    def _lacks_result(self) -> bool:
        return self._node.condition is Condition.FINISHED and not self._evaluator.is_up_to_date

    def _curve_share(self) -> float | None:
        """Returns the curve's sample, which is chosen once, since only its losses are comparable.

        A learner's steps predict its speed, so the sample is chosen for the base. A child's speed
        is known only after the base, so the sample is chosen for the first point.

        Returns None if the run's length is unknown, or leaves a learner no time for a point.
        """
        scores = self._evaluator.scores
        uses_child = self._executors.uses_child
        if scores.curve or (scores.base and not uses_child):
            return scores.sample_share
        if not self._standard_sample_s:
            return STANDARD_SAMPLE
        run_s = self._expected_run_s()
        if run_s is None:
            return None
        share = curve_share(run_s, self._standard_sample_s, self._executors.held_out)
        if uses_child:  # It loads the model each time, so a smaller sample would save little.
            return max(share, STANDARD_SAMPLE)
        return share if expected_points(run_s, share * self._standard_sample_s) else None

    def _expected_run_s(self) -> float | None:
        """Estimates the run's length, or returns None while nothing tells it.

        The forecast and the members' speeds may each leave out members, so the shorter one counts.
        """
        end_tokens = self._node.read.progress().end_tokens
        tokens_per_s = self._node.read.speed().tokens_per_s
        estimates = [self._forecast.run_s] if self._forecast else []
        if not end_tokens:
            estimates = [UNATTENDED_RUN_S]
        elif tokens_per_s:
            estimates.append(end_tokens / tokens_per_s)
        if not estimates:
            return None
        trained_s = self._evaluator.trained_s
        return max(min(*estimates, trained_s + self._time_left_s()), trained_s)

    def _result_share(self) -> float:
        """Returns the result's sample, which before the start is only the expected one."""
        run_s = self._evaluator.trained_s
        if self._node.read.progress().awaits_start:
            run_s = self._expected_run_s() or run_s
        standard_sample_s = self._standard_sample_s
        saved = self._evaluator.result_timing
        if not standard_sample_s and saved and saved.uses_child == self._executors.uses_child:
            standard_sample_s = saved.standard_sample_s
        return result_share(run_s, standard_sample_s, self._executors.held_out)

    def _base_share(self) -> float:
        """Returns the sample on which the base has been evaluated."""
        scores = self._evaluator.scores
        return max(self._prepared.sample_share, scores.sample_share if scores.base else 0.0)

    def _next_preparation(self) -> EvaluationOptions | None:
        """Returns the next piece of the base's result, if the learner is idle and one is missing.

        The learner remembers each example, so a piece adds one standard sample, and a start waits
        for no more than that. The answers' length follows from the run's, so they wait for its end.
        """
        progress = self._node.read.progress()
        scores = self._evaluator.scores
        # A drained run has merged its last work, so its learner has nothing left to train.
        is_idle = progress.awaits_start or progress.is_drained
        can_prepare = is_idle and not self._executors.uses_child
        if not can_prepare or self._has_preparation_failed or scores.samples is not None:
            return None
        if progress.is_drained and not self._prepared.answers:
            return self._prepared._replace(
                base=False, answers=True, answers_s=self._evaluator.answers_s
            )
        done = self._prepared.sample_share
        share = min(done + STANDARD_SAMPLE, self._result_share())
        return self._prepared._replace(base=True, sample_share=share) if share > done else None

    def _is_training(self) -> bool:
        """Whether the run is under way, and any member's learner has loaded the model.

        A learner on this machine has measured its memory by then.
        """
        beats = self._node.read.ready_heartbeats().values()
        has_loaded = any(beat.step_s or beat.is_loaded for beat in beats)
        # The bootstrap peer is FOLLOWING while it holds the model and the run is not ending.
        return has_loaded and self._node.condition is Condition.FOLLOWING

    async def _carry_out(self, decision: Decision) -> None:
        match decision.job:
            case Job.CHECK:
                await self._answer_check(self._checks[0])
                self._checks.popleft()
            case Job.FINAL:
                await self._add_result()
            case Job.PREPARATION:
                await self._prepare()
            case Job.BASE:
                await self._add_base(decision.sample_share)
            case Job.CURVE:
                await self._add_point(decision.sample_share)
            case None:
                return
        self.wake_up()

    async def _answer_check(self, check: _Check) -> None:
        """Evaluates a model on trial, and passes the result or the error to the waiting caller."""
        score = None
        try:
            wanted = EvaluationOptions(is_urgent=True)
            score = (await self._executors.evaluate(check.anchors, wanted)).merged
        except (NotEnoughMemory, EvaluationHangs) as error:
            # Trying again would not help, so the caller gets no loss instead of an error.
            logger.warning("the loss of unwitnessed work cannot be checked: %s", error)
        except Expected as error:
            if not check.answer.cancelled():
                check.answer.set_exception(error)
        if not check.answer.done():
            check.answer.set_result(score)

    async def _add_result(self) -> None:
        """Evaluates the final model as the curve's last point, and for the result.

        A curve whose sample is too much for the present executor begins anew on the result's.
        """
        scores = self._evaluator.scores
        if scores.sample_share > STANDARD_SAMPLE and not self._standard_sample_s:
            # Time the executor on the base first, to learn whether the curve's sample is too slow.
            with suppress(*Expected):  # The result then meets the same failure, and reports it.
                await self._evaluate_for_result((), EvaluationOptions(base=True, is_urgent=True))
        curve_share = scores.sample_share
        result_share = self._result_share()
        is_too_slow = curve_share * self._standard_sample_s > RESULT_S_MAX
        point_share = curve_share if scores.curve and not is_too_slow else result_share
        # If the speed or the number of examples is unknown, the last point reveals it, and the
        # result's share is chosen again afterwards.
        is_share_settled = self._standard_sample_s and self._executors.held_out != UNKNOWN_SIZE
        choose_share = (lambda: result_share) if is_share_settled else self._result_share
        await self._evaluator.evaluate_final(self._evaluate_for_result, point_share, choose_share)

    async def _prepare(self) -> None:
        """Carries out the next preparation. A failure ends them, and the result reports it."""
        wanted = self._next_preparation()
        assert wanted
        with suppress(*Expected):
            if not (await self._executors.evaluate((), wanted)).problem:
                self._prepared = wanted
                return
        self._has_preparation_failed = True

    async def _add_base(self, sample_share: float) -> None:
        await self._evaluator.evaluate_base(self._evaluate_interruptibly, sample_share)
        self._has_base_failed = self._evaluator.scores.base is None

    async def _add_point(self, sample_share: float) -> None:
        """Adds a point to the curve, and notes when that was done and what it cost."""
        began_at = _now()
        before = self._node.read.progress()
        uses_child = self._executors.uses_child
        await self._evaluator.evaluate_model(self._evaluate_interruptibly, sample_share)
        if uses_child:  # a learner keeps its own account
            self._last_child_s = _now() - began_at
            self._child_spent_s += self._last_child_s
        self._last_point_at = _now()
        self._last_point_tokens = before.tokens_merged
        self._last_point_epoch = before.epoch

    async def _evaluate_for_result(
        self, anchors: Sequence[Vector], wanted: EvaluationOptions
    ) -> Findings:
        """Evaluates the anchors, and notes the speed, which a restarted learner did not know."""
        if self._standard_sample_s:
            uses_child = self._executors.uses_child
            timing = ResultTiming(uses_child=uses_child, standard_sample_s=self._standard_sample_s)
            self._evaluator.save_timing(timing)
        compares_with_base = bool(anchors) and wanted.base
        if compares_with_base and self._standard_sample_s:
            wanted = wanted._replace(sample_share=await self._grow_sample(anchors, wanted))
        findings = await self._executors.evaluate(anchors, wanted)
        await self._refresh_costs()
        return findings

    async def _grow_sample(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> float:
        """Returns as much of the wanted sample as a deadline leaves time for.

        The curve's few examples may be far shorter than the rest, so their speed can mislead. This
        method therefore evaluates ever larger samples. Each stage plans for half of the spare time,
        and its measured speed sizes the next. The learner remembers each example's result, so the
        caller's evaluation of the returned sample repeats none of them.

        A child would load the model for each stage, so it just gets the size of the first.
        """
        evaluator = self._evaluator
        done = evaluator.scores.sample_share if evaluator.scores.curve else 0.0
        sample_s = self._standard_sample_s
        # The base and the final model both answer. The forecast is missing if this machine could
        # not time the model beforehand.
        answers_s = max(2 * evaluator.answers_s, self._expected_answers_s())
        while True:
            # A contender, which is an earlier best model, is evaluated last, on all of the sample.
            contender_s = done * sample_s if evaluator.has_contender else 0.0
            reserved_s = answers_s + contender_s
            spare_s = max(0.0, self._time_left_s() - reserved_s)
            stage_s = spare_s / 2
            num_models = 3 if evaluator.has_contender else 2  # with the base and the final model
            share = done + stage_s / (num_models * sample_s)
            if share >= wanted.sample_share:
                return wanted.sample_share
            share = self._executors.held_out.rounded(max(share, SAMPLE_SHARE_MIN))
            if share < done + STANDARD_SAMPLE or self._executors.uses_child:
                return max(share, done)
            began_at = _now()
            stage = wanted._replace(answers=False, sample_share=share)
            await self._executors.evaluate(anchors, stage)
            new_final_share = share - done
            new_base_share = max(0.0, share - max(done, self._base_share()))
            # Examples that were saved before a restart take no time, and so tell nothing.
            sample_s = max(sample_s, (_now() - began_at) / (new_final_share + new_base_share))
            done = share

    async def _evaluate_interruptibly(
        self, anchors: Sequence[Vector], wanted: EvaluationOptions
    ) -> Findings:
        """Evaluates the anchors, and raises GaveWay if an urgent job comes up meanwhile.

        Only a child of low priority is interrupted, since it can take minutes. The evaluation after
        an interrupted one counts as urgent, so that checks cannot starve the curve.
        """
        if self._was_interrupted:
            self._was_interrupted = False
            wanted = wanted._replace(is_urgent=True)
        if wanted.is_urgent or not self._executors.uses_child:
            return await self._executors.evaluate(anchors, wanted)
        work = asyncio.create_task(self._executors.evaluate(anchors, wanted))
        work.add_done_callback(lambda _: self._wake_up.set())
        try:
            while not work.done():
                if self._checks or self._lacks_result():
                    self._was_interrupted = True
                    self.wake_up()
                    raise GaveWay("a more urgent one needs the memory")
                await self._until_next_poll()
            return work.result()
        finally:
            if work.cancel():
                await asyncio.wait((work,))


def _now() -> float:
    return asyncio.get_running_loop().time()
