"""Runs the bootstrap peer's evaluations one at a time, in the order that the schedule decides.

The schedule is `p2pdiloco.planning.evaluation`. This module gathers the facts for it, and hands its
jobs to the `Evaluator`.

The usual job adds a point to the curve of the merged model's held-out loss. The others evaluate the
base model or the final model, prepare the base's part of the final result, or check unwitnessed
work before the core keeps it.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from statistics import fmean
from typing import NamedTuple, Protocol

from p2pdiloco.node import Node
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import (
    EARLY_SAMPLE_MAX,
    STANDARD_SAMPLE,
    Costs,
    Decision,
    Facts,
    HeldOutSize,
    Job,
    is_missized,
    is_too_large_for_child,
    longest_pause_share,
    next_evaluation,
    result_share,
)
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child import (
    EvaluationHangs,
    EvaluationOptions,
    Findings,
    NotEnoughMemory,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.shell.interface import Expected

POLL_S = 1.0
"""How often the schedule is consulted, unless something wakes the loop earlier."""
SPEED_POLLS = 30
"""The swarm's speed is averaged over this many polls, since a heartbeat reports only one step."""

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
        """Evaluates the anchors, if any, and whatever else `wanted` asks for."""


class _Check(NamedTuple):
    """A model that the core has on trial, and the future that receives its result."""

    anchors: Sequence[Vector]
    answer: asyncio.Future[HeldOutScore | None]


class _Interrupted(Exception):
    """A child process was ended, because an urgent evaluation needs its memory."""


class _LearnerLeft(Exception):
    """The learner for which a sample was chosen has gone, so the schedule must choose again."""


class _Missized(Exception):
    """The base's time calls for another sample, so its loss on this one is not shown."""


class EvaluationLoop:
    """Gathers the facts for `next_evaluation`, and carries out the jobs that it chooses."""

    def __init__(self, node: Node, evaluator: Evaluator, executors: Executors) -> None:
        self.reason: str | None = None
        """The reason for the schedule's last decision."""
        self._node = node
        self._evaluator = evaluator
        self._executors = executors
        self._checks: deque[_Check] = deque()
        self._tried_preparations: set[EvaluationOptions] = set()
        self._wake_up = asyncio.Event()
        self._speeds: deque[float] = deque(maxlen=SPEED_POLLS)
        self._may_correct_sample = True
        self._has_base_failed = False
        self._last_point_at = 0.0
        self._last_point_tokens = 0
        self._last_point_epoch = 0
        self._child_elapsed_s = 0.0
        """The time in which a child was the executor. Its evaluations may take a share of that."""
        self._child_spent_s = 0.0
        self._was_interrupted = False
        self._last_costs = Costs(elapsed_s=0.0, spent_s=0.0, standard_sample_s=0.0)
        self._is_planned_for_learner = False
        self._result_shares: dict[tuple[HeldOutSize, bool, bool], float] = {}
        """The last choice of the result's sample, by what was known of the data and executor."""

    async def check(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        """Evaluates unwitnessed work ahead of all other jobs. Returns None if this machine
        cannot."""
        check = _Check(anchors, asyncio.get_running_loop().create_future())
        self._checks.append(check)
        self._wake_up.set()
        return await check.answer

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
            await self._pause()
            self._evaluator.tend_best_model()
            self._note_speed()
            self._count_time(_now() - polled_at)
            polled_at = _now()
            self._is_planned_for_learner = not self._executors.uses_child
            costs = await self._costs()
            self._last_costs = costs or self._last_costs
            decision = next_evaluation(self._facts(costs), _now())
            self.reason = decision.reason
            try:
                await self._carry_out(decision)
            except _Interrupted:
                logger.info("the evaluation is put off for a more urgent one")
                self._was_interrupted = True
            except _LearnerLeft:
                logger.info("the evaluation is planned again, without this machine's learner")

    async def _pause(self) -> None:
        """Waits for the next poll or a wake-up. It does not wait while a check is queued."""
        if not self._checks:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._wake_up.wait()
        self._wake_up.clear()

    def _count_time(self, seconds: float) -> None:
        """Adds to the run's length, and to the time that earns the child its budget."""
        if self._is_training() and not self._node.read.progress().awaits_start:
            self._evaluator.trained_s += seconds
        has_begun = self._is_training() or self._node.read.progress().tokens_merged > 0
        if self._executors.uses_child and has_begun:
            self._child_elapsed_s += seconds

    async def _costs(self) -> Costs | None:
        """Returns the executor's use of its time budget, or None if the learner is not ready."""
        if self._executors.uses_child:
            # A child stops no training, so its time is charged afterwards and not predicted.
            return Costs(self._child_elapsed_s, self._child_spent_s, standard_sample_s=0.0)
        return await self._executors.learner_costs()

    def _facts(self, costs: Costs | None) -> Facts:
        node = self._node
        evaluator = self._evaluator
        progress = node.read.progress()
        new_tokens = progress.tokens_merged - self._last_point_tokens
        return Facts(
            costs=costs,
            held_out=self._executors.held_out,
            child_sample_s=self._child_sample_s(),
            result_share=self._result_share(),
            is_check_waiting=bool(self._checks),
            lacks_result=node.condition is Condition.FINISHED and not evaluator.is_up_to_date,
            may_prepare=bool(self._preparations()),
            is_training=self._is_training(),
            has_new_model=evaluator.has_new_model,
            is_rolled_back=progress.epoch != self._last_point_epoch,
            left_s=self._left_s(),
            sample_share=evaluator.scores.sample_share,
            has_base=evaluator.scores.base is not None,
            may_correct_sample=self._may_correct_sample,
            has_base_failed=self._has_base_failed,
            has_curve=bool(evaluator.scores.curve),
            last_point_at=self._last_point_at,
            progress=new_tokens / (progress.end_tokens or math.inf),
        )

    def _child_sample_s(self) -> float:
        return self._executors.child_sample_s if self._executors.uses_child else 0.0

    def _result_share(self) -> float:
        """Returns the sample of the result, which is at least that of a curve that can go on.

        The choice is kept while the run ends, so that the base can be evaluated in advance. It is
        made again for another executor, and once the speed or the data's size becomes known.
        """
        node = self._node
        held_out = self._executors.held_out
        is_ending = node.read.progress().is_drained or node.condition is Condition.FINISHED
        uses_child = self._executors.uses_child
        sample_s = self._child_sample_s() if uses_child else self._last_costs.standard_sample_s
        known = (held_out, uses_child, sample_s > 0)
        if not is_ending or known not in self._result_shares:
            run_s = max(self._last_costs.elapsed_s, self._evaluator.trained_s)
            self._result_shares = {known: result_share(run_s, sample_s, held_out)}
        on_curve = self._evaluator.scores.sample_share
        if is_too_large_for_child(on_curve, self._child_sample_s()):
            return self._result_shares[known]
        return max(self._result_shares[known], on_curve)

    def _preparations(self) -> list[EvaluationOptions]:
        """Returns the work on the base that an idle learner can do ahead of the final result.

        `OwnLearner` caches what is found. The answers are never written before the start, since
        their length follows from that of the run.
        """
        progress = self._node.read.progress()
        scores = self._evaluator.scores
        if self._executors.uses_child or scores.samples is not None:
            return []
        wanted = []
        share = self._result_share()
        share_max = EARLY_SAMPLE_MAX if progress.awaits_start else 0.0
        # A drained run has merged its last work, so its learner has nothing left to train.
        if progress.is_drained:
            wanted.append(EvaluationOptions(samples=True, answers_s=self._evaluator.answers_s))
            share_max = longest_pause_share(self._last_costs.standard_sample_s)
        if share <= share_max and scores.on_sample(share).base is None:
            wanted.append(EvaluationOptions(base=True, sample_share=share))
        return [each for each in wanted if each not in self._tried_preparations]

    def _is_training(self) -> bool:
        """Whether the run is under way, and any member's learner has loaded the model.

        A learner on this machine has measured its memory by then.
        """
        beats = self._node.read.ready_heartbeats().values()
        has_loaded = any(beat.step_s or beat.is_loaded for beat in beats)
        # The bootstrap peer is FOLLOWING while it holds the model and the run is not ending.
        return has_loaded and self._node.condition is Condition.FOLLOWING

    def _note_speed(self) -> None:
        beats = self._node.read.ready_heartbeats().values()
        tokens_per_s = sum(beat.tokens_per_s for beat in beats)
        if tokens_per_s:
            self._speeds.append(tokens_per_s)

    def _left_s(self) -> float | None:
        """Estimates the run's remaining time, or returns None while no speed is known.

        It uses the speeds that members report, because those are known before the first merge. A
        run without an end has infinite time left.
        """
        progress = self._node.read.progress()
        if not progress.end_tokens:
            return math.inf
        if not self._speeds:
            return None
        return max(0, progress.end_tokens - progress.tokens_merged) / fmean(self._speeds)

    async def _carry_out(self, decision: Decision) -> None:
        if decision.job in (Job.FINAL, Job.BASE, Job.CURVE) and self._must_time_child():
            wanted = EvaluationOptions(base=True, is_urgent=decision.job.is_urgent)
            with suppress(*Expected):  # The job itself then meets the failure, and reports it.
                await self._evaluate_interruptibly((), wanted)
            if self._child_sample_s():
                return  # The schedule decides again, with the child's speed.
        match decision.job:
            case Job.CHECK:
                await self._answer(self._checks.popleft())
            case Job.FINAL:
                await self._evaluator.evaluate_final(
                    self._evaluate_for_result, decision.sample_share, self._result_share
                )
            case Job.BASE:
                await self._add_base(decision.sample_share)
            case Job.CURVE:
                await self._add_point(decision.sample_share)
            case Job.PREPARATION:
                await self._prepare()

    def _must_time_child(self) -> bool:
        """Whether a child of unknown speed would get a sample that has grown."""
        has_grown = self._evaluator.scores.sample_share > STANDARD_SAMPLE
        return has_grown and self._executors.uses_child and not self._child_sample_s()

    async def _prepare(self) -> None:
        """Tries the next preparation once. If it fails, the final evaluation repeats and reports
        it."""
        wanted = self._preparations()[0]
        self._tried_preparations.add(wanted)
        with suppress(*Expected):
            await self._executors.evaluate((), wanted)
        self.wake_up()

    async def _answer(self, check: _Check) -> None:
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

    async def _add_base(self, sample_share: float) -> None:
        """Starts the curve, unless the evaluation shows that it needs another sample."""
        # Without a learner's speed or the run's length, the first sample is only a guess.
        lacks_facts = self._executors.uses_child or self._left_s() is None
        is_guess = lacks_facts and self._evaluator.scores.base is None
        try:
            await self._evaluator.evaluate_base(self._evaluate_and_check_size, sample_share)
        except _Missized:
            self._may_correct_sample = False
            return
        self._may_correct_sample &= is_guess
        self._has_base_failed = self._evaluator.scores.on_sample(sample_share).base is None

    async def _evaluate_and_check_size(
        self, anchors: Sequence[Vector], wanted: EvaluationOptions
    ) -> Findings:
        """Evaluates, and raises `_Missized` rather than start a curve that would be replaced."""
        findings = await self._evaluate_interruptibly(anchors, wanted)
        facts = self._facts(await self._costs())
        if findings.base and not facts.has_base and is_missized(findings.sample_share, facts):
            raise _Missized
        return findings

    async def _add_point(self, sample_share: float) -> None:
        """Adds a point to the curve, and notes when that was done and what it cost."""
        began_at = _now()
        before = self._node.read.progress()
        uses_child = self._executors.uses_child
        await self._evaluator.evaluate_model(self._evaluate_interruptibly, sample_share)
        if uses_child:  # a learner keeps its own account
            self._child_spent_s += _now() - began_at
        self._last_point_at = _now()
        self._last_point_tokens = before.tokens_merged
        self._last_point_epoch = before.epoch

    async def _evaluate_for_result(
        self, anchors: Sequence[Vector], wanted: EvaluationOptions
    ) -> Findings:
        """Evaluates the anchors, and notes the speed, which a restarted learner did not know."""
        findings = await self._evaluate_interruptibly(anchors, wanted)
        self._last_costs = await self._costs() or self._last_costs
        return findings

    async def _evaluate_in_learner(
        self, anchors: Sequence[Vector], wanted: EvaluationOptions
    ) -> Findings:
        """Evaluates the anchors, and raises `_LearnerLeft` if a child would take them over."""
        work = asyncio.create_task(self._executors.evaluate(anchors, wanted))
        try:
            while not work.done():
                if self._executors.uses_child:
                    raise _LearnerLeft
                await asyncio.wait((work,), timeout=POLL_S)
            return work.result()
        finally:
            if work.cancel():
                await asyncio.wait((work,))

    async def _evaluate_interruptibly(
        self, anchors: Sequence[Vector], wanted: EvaluationOptions
    ) -> Findings:
        """Evaluates the anchors, and raises `_Interrupted` if an urgent job comes up meanwhile.

        Only a child of low priority is interrupted, since it can take minutes. The evaluation after
        an interrupted one counts as urgent, so that checks cannot starve the curve.
        """
        if self._was_interrupted:
            self._was_interrupted = False
            wanted = wanted._replace(is_urgent=True)
        if self._is_planned_for_learner and wanted.sample_share > STANDARD_SAMPLE:
            return await self._evaluate_in_learner(anchors, wanted)
        if wanted.is_urgent or not self._executors.uses_child:
            return await self._executors.evaluate(anchors, wanted)
        work = asyncio.create_task(self._executors.evaluate(anchors, wanted))
        work.add_done_callback(lambda _: self._wake_up.set())
        try:
            while not work.done():
                # Only urgent jobs matter here, and the schedule chooses those without costs.
                job = next_evaluation(self._facts(costs=None), _now()).job
                if job and job.is_urgent:
                    raise _Interrupted
                await self._pause()
            return work.result()
        finally:
            if work.cancel():
                await asyncio.wait((work,))


def _now() -> float:
    return asyncio.get_running_loop().time()
