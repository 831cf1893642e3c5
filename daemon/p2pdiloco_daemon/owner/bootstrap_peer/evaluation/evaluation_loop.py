"""Runs the owner's evaluations one at a time, in the order that the schedule decides.

The schedule is `p2pdiloco.planning.evaluation`. This module gathers the facts for it, and hands its
jobs to the `Evaluator`.

The usual job adds a point to the curve of the merged model's held-out loss. Others evaluate the
base model, or prepare and compute the final result (`final_evaluation.py`).

The most urgent job is a check. Work that a member did alone is "unwitnessed", since no other member
has seen it merged. The node keeps such work only after it has checked the model's loss. A check
needs only the standard sample, and is done even if all other evaluations are skipped.

A `share` is the size of a sample; see `sample_sizes.py`. A model's `anchors` are its weights.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2pdiloco.node import Node
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.duration import Work
from p2pdiloco.planning.evaluation import Costs, Decision, Facts, Job, next_evaluation
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_process import (
    NotEnoughMemory,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.final_evaluation import (
    FinalEvaluation,
    Preparation,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import (
    EvaluationHangs,
    GaveWay,
    ModelProcess,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.sample_sizes import SampleSizes
from p2pdiloco_daemon.system.waiting import Changes, first_of, is_set_within
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.shell.interface import Expected

POLL_S = 1.0
"""How often the schedule is consulted, unless something wakes the loop earlier."""

_UNDER_WAY = (Condition.TRAINING, Condition.ISOLATED, Condition.SETTLED, Condition.FOLLOWING)
"""The conditions of a node that holds the model, in a run that is not ending."""

logger = logging.getLogger(__name__)


class _Check(NamedTuple):
    """A model with unwitnessed work, and the future that receives its loss."""

    anchors: Sequence[Vector]
    answer: asyncio.Future[HeldOutScore | None]


class EvaluationLoop:
    """Gathers the facts for `next_evaluation`, and carries out the jobs that it chooses.

    `forecast` predicts the run's length and the speed of evaluation. A run with a deadline also has
    `time_left_s`, the time until its export must begin, and the `durations` of its parts.
    """

    def __init__(
        self,
        node: Node,
        evaluator: Evaluator,
        model: ModelProcess,
        forecast: Work | None = None,
        time_left_s: Callable[[], float] = lambda: math.inf,
        durations: Work | None = None,
    ) -> None:
        self.reason: str | None = None
        """The reason for the schedule's last decision."""
        self.changes = Changes()
        """Notified whenever a decision has been carried out."""
        self.skipping = asyncio.Event()
        """While it is set, only unwitnessed work is evaluated, and the result is cut short."""
        self._node = node
        self._evaluator = evaluator
        self._model = model
        self._sizes = SampleSizes(node, evaluator, model, forecast, time_left_s)
        self._preparation = Preparation(node, evaluator, model, self._sizes)
        self._final = FinalEvaluation(
            node, evaluator, model, self._sizes, self._preparation, time_left_s, durations
        )
        self._checks: deque[_Check] = deque()
        self._wake_up = asyncio.Event()
        self._has_base_failed = False
        self._last_point_at = 0.0
        self._last_point_tokens = 0
        self._last_point_epoch = 0

    async def check(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        """Evaluates unwitnessed work before all other jobs, or returns None if it cannot."""
        check = _Check(anchors, asyncio.get_running_loop().create_future())
        self._checks.append(check)
        self._wake_up.set()
        return await check.answer

    @property
    def has_check(self) -> bool:
        """Whether unwitnessed work is being checked, or waits for that."""
        return bool(self._checks)

    @property
    def is_paused(self) -> bool:
        """Whether the owner has paused this machine, so that nothing is evaluated."""
        return self._model.is_paused

    @property
    def has_small_curve(self) -> bool:
        """Whether the curve's sample is below the minimum for a final result."""
        return self._evaluator.history.sample_share < self._model.held_out.least_result_share

    def expected_result_s(self) -> float:
        """Estimates how long the evaluation at the end of a run with a deadline will take."""
        return self._final.expected_s()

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
            await first_of(self._follow_schedule(), self._until_skipped_in_pause())
            if self.skipping.is_set():
                self._skip()
            self.changes.notify()

    async def _follow_schedule(self) -> None:
        costs = self._model.costs()
        if costs is None:  # The learner is starting, perhaps not for the first time.
            self._preparation.reset()
        decision = next_evaluation(self._facts(costs), _now())
        self.reason = decision.reason
        is_skipping = self.skipping.is_set()
        checks_result = is_skipping and decision.job is Job.FINAL and self._has_unchecked_work
        if decision.job is Job.CHECK or checks_result:
            await self._try(decision)
        elif not is_skipping:
            await first_of(self._try(decision), self.skipping.wait())

    async def _try(self, decision: Decision) -> None:
        try:
            await self._carry_out(decision)
        except GaveWay as reason:
            logger.info("the evaluation is put off: %s", reason)

    async def _until_skipped_in_pause(self) -> None:
        """Returns once evaluations are skipped on a paused machine, where a check would wait."""
        await self.skipping.wait()
        while not self._model.is_paused:  # noqa: ASYNC110 (the pause is polled for too)
            await asyncio.sleep(POLL_S)

    def _skip(self) -> None:
        """Cuts the result short, unless unwitnessed work still needs it and can get it."""
        self.reason = "the evaluation is skipped"
        if self._model.is_paused:
            while self._checks:
                answer = self._checks.popleft().answer
                if not answer.done():
                    answer.set_result(None)
        if self._model.is_paused or not self._has_unchecked_work:
            self._evaluator.cut_short()

    @property
    def _has_unchecked_work(self) -> bool:
        return self._node.read.progress().has_unchecked_work

    async def _until_next_poll(self) -> None:
        """Waits for the next poll or a wake-up."""
        await is_set_within(self._wake_up, POLL_S)
        self._wake_up.clear()

    def _count_time(self, seconds: float) -> None:
        """Adds to the run's length."""
        if self._is_training() and not self._node.read.progress().awaits_start:
            self._evaluator.trained_s += seconds

    def _facts(self, costs: Costs | None) -> Facts:
        evaluator = self._evaluator
        progress = self._node.read.progress()
        new_tokens = progress.tokens_merged - self._last_point_tokens
        return Facts(
            costs=costs,
            is_reward=self._node.config.rolls_out,
            is_check_waiting=bool(self._checks),
            lacks_result=self._lacks_result(),
            may_prepare=self._preparation.is_due,
            prepared_share=self._preparation.share,
            is_training=self._is_training(),
            has_new_model=evaluator.has_new_model,
            is_rolled_back=progress.epoch != self._last_point_epoch,
            sample_share=self._sizes.for_curve(),
            lacks_base=evaluator.history.base is None and not self._has_base_failed,
            last_point_at=self._last_point_at,
            progress=new_tokens / (progress.end_tokens or math.inf),
        )

    def _lacks_result(self) -> bool:
        return self._node.condition is Condition.FINISHED and not self._evaluator.is_up_to_date

    def _is_training(self) -> bool:
        """Whether the run is under way, and any member's learner has loaded the model.

        A learner on this machine has measured its memory by then.
        """
        beats = self._node.read.ready_heartbeats().values()
        # `is_loaded` is not always sent, but a step time also proves that the model is loaded.
        has_loaded = any(beat.step_s or beat.is_loaded for beat in beats)
        is_loaded_here = self._model.has_learner and self._model.costs() is not None
        return (has_loaded or is_loaded_here) and self._node.condition in _UNDER_WAY

    async def _carry_out(self, decision: Decision) -> None:
        match decision.job:
            case Job.CHECK:
                await self._answer_check(self._checks[0])
                self._checks.popleft()
            case Job.FINAL if self.skipping.is_set():
                await self._evaluator.evaluate_briefly(self._model.evaluate)
                self._evaluator.cut_short()
            case Job.FINAL:
                await self._final.run()
            case Job.PREPARATION:
                await self._preparation.add_piece()
            case Job.BASE:
                await self._add_base(decision.sample_share)
            case Job.CURVE:
                await self._add_point(decision.sample_share)
            case None:
                return
        self.wake_up()

    async def _answer_check(self, check: _Check) -> None:
        """Evaluates a check's model, and passes the result or the error to the waiting caller."""
        score = None
        try:
            score = await self._model.check(check.anchors)
        except (NotEnoughMemory, EvaluationHangs) as error:
            # Trying again would not help, so the caller gets no loss instead of an error.
            logger.warning("the loss of unwitnessed work cannot be checked: %s", error)
        except Expected as error:
            if not check.answer.cancelled():
                check.answer.set_exception(error)
        if not check.answer.done():
            check.answer.set_result(score)

    async def _add_base(self, sample_share: float) -> None:
        await self._evaluator.evaluate_base(self._model.evaluate, sample_share)
        self._has_base_failed = self._evaluator.history.base is None
        self._sizes.save_speed()

    async def _add_point(self, sample_share: float) -> None:
        """Adds a point to the curve, and notes when that was done."""
        before = self._node.read.progress()
        await self._evaluator.evaluate_model(self._model.evaluate, sample_share)
        self._last_point_at = _now()
        self._last_point_tokens = before.tokens_merged
        self._last_point_epoch = before.epoch
        self._sizes.save_speed()


def _now() -> float:
    return asyncio.get_running_loop().time()
