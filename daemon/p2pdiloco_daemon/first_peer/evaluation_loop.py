"""Carries out the bootstrap peer's evaluations, one at a time, as the schedule decides."""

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
from p2pdiloco.planning.evaluation import FULL_SAMPLE, Costs, Decision, Facts, Job, next_evaluation
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.first_peer.evaluator import Evaluator
from p2pdiloco_daemon.first_peer.scoring import Findings, NotEnoughMemory, ScoreOptions, ScorerHangs
from p2pdiloco_daemon.learner.messages import Measured
from p2pdiloco_daemon.shell.interface import Expected

POLL_S = 1.0
SPEED_POLLS = 30
"""The swarm's speed is a mean over this many polls, since a heartbeat has that of one step."""

logger = logging.getLogger(__name__)


class Executors(Protocol):
    """The learner of the owner's node, and the child process that evaluates without one."""

    @property
    def uses_child(self) -> bool: ...

    async def learner_costs(self) -> Costs | None:
        """Returns the learner's costs, or None if it is not ready."""

    async def examine(self, anchors: Sequence[Vector], wanted: ScoreOptions) -> Findings: ...


class _Check(NamedTuple):
    anchors: Sequence[Vector]
    answer: asyncio.Future[Measured | None]


class _Interrupted(Exception):
    """A child was ended, because an urgent evaluation needs its memory."""


class EvaluationLoop:
    """Gathers the facts for `next_evaluation`, and gives its jobs to the `evaluator`."""

    def __init__(self, node: Node, evaluator: Evaluator, executors: Executors) -> None:
        self.reason: str | None = None
        """Why the schedule has made its last decision."""
        self._node = node
        self._evaluator = evaluator
        self._executors = executors
        self._checks: deque[_Check] = deque()
        self._tried_preparations: set[ScoreOptions] = set()
        self._wake_up = asyncio.Event()
        self._speeds: deque[float] = deque(maxlen=SPEED_POLLS)
        self._num_base_tries = 0
        self._has_base_failed = False
        self._last_point_at = 0.0
        self._last_point_tokens = 0
        self._last_point_epoch = 0
        self._child_elapsed_s = 0.0
        self._child_spent_s = 0.0
        self._was_interrupted = False

    async def check(self, anchors: Sequence[Vector]) -> Measured | None:
        """Evaluates unwitnessed work before anything else. Returns None if this machine cannot."""
        check = _Check(anchors, asyncio.get_running_loop().create_future())
        self._checks.append(check)
        self._wake_up.set()
        return await check.answer

    def wake_up(self) -> None:
        """Makes it look at the facts now."""
        self._wake_up.set()

    async def run(self) -> None:
        self._last_point_at = _now()
        self._last_point_tokens = self._node.strategy.tokens_merged
        self._last_point_epoch = self._node.state.epoch
        looked_at = _now()
        while True:
            await self._pause()
            self._evaluator.tend_best_model()
            self._note_speed()
            self._count_time_of_child(_now() - looked_at)
            looked_at = _now()
            decision = next_evaluation(self._facts(await self._costs()), _now())
            self.reason = decision.reason
            try:
                await self._carry_out(decision)
            except _Interrupted:
                logger.info("the evaluation is put off for a more urgent one")
                self._was_interrupted = True

    async def _pause(self) -> None:
        """Waits until it is time to look at the facts again, or until it is woken up."""
        if not self._checks:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._wake_up.wait()
        self._wake_up.clear()

    def _count_time_of_child(self, seconds: float) -> None:
        """Lets the child earn its budget while it is the one to evaluate a run that has begun."""
        has_begun = self._is_training() or self._node.strategy.tokens_merged > 0
        if self._executors.uses_child and has_begun:
            self._child_elapsed_s += seconds

    async def _costs(self) -> Costs | None:
        if self._executors.uses_child:
            return Costs(self._child_elapsed_s, self._child_spent_s, full_sample_s=0.0)
        return await self._executors.learner_costs()

    def _facts(self, costs: Costs | None) -> Facts:
        node = self._node
        evaluator = self._evaluator
        new_tokens = node.strategy.tokens_merged - self._last_point_tokens
        return Facts(
            costs=costs,
            is_check_waiting=bool(self._checks),
            lacks_result=node.condition is Condition.FINISHED and not evaluator.is_up_to_date,
            may_prepare=bool(self._preparations()),
            is_training=self._is_training(),
            has_new_model=evaluator.has_new_model,
            is_rolled_back=node.state.epoch != self._last_point_epoch,
            left_s=self._left_s(),
            sample_share=evaluator.scores.sample_share,
            has_base=evaluator.scores.base is not None,
            num_base_tries=self._num_base_tries,
            has_base_failed=self._has_base_failed,
            has_curve=bool(evaluator.scores.curve),
            last_point_at=self._last_point_at,
            progress=new_tokens / (node.state.end_tokens or math.inf),
        )

    def _preparations(self) -> list[ScoreOptions]:
        """Returns what an idle learner can find out about the base now, for the final result. Its
        executor remembers that. The start may have to wait for it, so only the answers, which
        have a time limit, are made then."""
        state, scores = self._node.state, self._evaluator.scores
        if self._executors.uses_child or scores.samples is not None:
            return []
        wanted = []
        if state.awaits_start or state.end.is_drained:
            wanted.append(ScoreOptions(samples=True))
        if state.end.is_drained and scores.on_sample(FULL_SAMPLE).base is None:
            wanted.append(ScoreOptions(base=True))
        return [each for each in wanted if each not in self._tried_preparations]

    def _is_training(self) -> bool:
        """Whether any learner has loaded. One on this machine has then measured its memory."""
        state = self._node.state
        beats = [beat for _, beat in state.membership.ready(state.now)]
        has_loaded = any(beat.step_s or beat.is_loaded for beat in beats)
        return has_loaded and self._node.condition is Condition.FOLLOWING

    def _note_speed(self) -> None:
        state = self._node.state
        tokens_per_s = sum(beat.tokens_per_s for _, beat in state.membership.ready(state.now))
        if tokens_per_s:
            self._speeds.append(tokens_per_s)

    def _left_s(self) -> float | None:
        """Estimates the time left from the members' speeds, which are known before any merge."""
        end_tokens = self._node.state.end_tokens
        if not end_tokens:
            return math.inf
        if not self._speeds:
            return None
        return max(0, end_tokens - self._node.strategy.tokens_merged) / fmean(self._speeds)

    async def _carry_out(self, decision: Decision) -> None:
        match decision.job:
            case Job.CHECK:
                await self._answer(self._checks.popleft())
            case Job.FINAL:
                await self._evaluator.evaluate_final(self._examine, decision.sample_share)
            case Job.BASE:
                await self._add_base(decision.sample_share)
            case Job.CURVE:
                await self._add_point(decision.sample_share)
            case Job.PREPARATION:
                await self._prepare()

    async def _prepare(self) -> None:
        """Tries each preparation once. The final evaluation repeats and reports one that fails."""
        wanted = self._preparations()[0]
        self._tried_preparations.add(wanted)
        with suppress(*Expected):
            await self._executors.examine((), wanted)
        self.wake_up()

    async def _answer(self, check: _Check) -> None:
        measured = None
        try:
            with suppress(NotEnoughMemory, ScorerHangs):
                wanted = ScoreOptions(is_urgent=True)
                measured = (await self._executors.examine(check.anchors, wanted)).merged
        except Expected as error:
            if not check.answer.cancelled():
                check.answer.set_exception(error)
        if not check.answer.done():
            check.answer.set_result(measured)

    async def _add_base(self, sample_share: float) -> None:
        await self._evaluator.evaluate_base(self._examine, sample_share)
        self._num_base_tries += 1
        self._has_base_failed = self._evaluator.scores.on_sample(sample_share).base is None

    async def _add_point(self, sample_share: float) -> None:
        began_at = _now()
        tokens = self._node.strategy.tokens_merged
        epoch = self._node.state.epoch
        uses_child = self._executors.uses_child
        await self._evaluator.evaluate_model(self._examine, sample_share)
        if uses_child:  # a learner keeps its own account
            self._child_spent_s += _now() - began_at
        self._last_point_at = _now()
        self._last_point_tokens = tokens
        self._last_point_epoch = epoch

    async def _examine(self, anchors: Sequence[Vector], wanted: ScoreOptions) -> Findings:
        """Evaluates the anchors. A child of low priority can take minutes, so an urgent job
        interrupts it. The next one runs as urgent, so that checks cannot starve the curve."""
        if self._was_interrupted:
            self._was_interrupted = False
            wanted = wanted._replace(is_urgent=True)
        if wanted.is_urgent or not self._executors.uses_child:
            return await self._executors.examine(anchors, wanted)
        work = asyncio.create_task(self._executors.examine(anchors, wanted))
        work.add_done_callback(lambda _: self._wake_up.set())
        try:
            while not work.done():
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
