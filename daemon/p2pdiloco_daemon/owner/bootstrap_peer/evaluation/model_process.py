"""Evaluates in the one process of the owner's node that holds the model.

That is the node's learner, between its steps. A node without a learner, or with one that keeps
failing, starts an evaluation process when it needs one, and ends it when it has been idle for a
while. A paused node has neither.

The task `run` owns that process. An evaluation asks for it by setting `_wants_process`, and `run`
starts it, and ends it once that flag is cleared. `_changes` wakes each side when the other has
acted. An account (`LocalEvaluations`) records the time spent on evaluations, which the schedule
keeps within a budget. The learner has its own, and all evaluation processes share another.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import UNKNOWN_SIZE, Costs, HeldOutSize
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_process import (
    EvaluationProcess,
    NotEnoughMemory,
    ProcessHung,
    ProcessOptions,
    running_evaluation_process,
)
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.held_out_evaluation import (
    EvaluationOptions,
    Findings,
    HeldOutEvaluation,
)
from p2pdiloco_daemon.system.progress import Count
from p2pdiloco_daemon.system.waiting import Changes, first_of
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.learner.supervision.learner import StoppedError
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import (
    LoadedModel,
    LocalEvaluations,
)

POLL_S = 0.2
"""How often a waiting evaluation looks whether the learner is up, or has begun to fail."""
IDLE_S = 90.0
"""An idle evaluation process ends after this long. It outlasts the usual time between two points of
the curve, so only a model whose evaluations are rare, because they are slow, is loaded again."""
FINAL_RETRIES = 2
"""Enough retries of the final evaluation for a learner that always hangs to count as failing."""
REST_S = 600.0
"""After two evaluation processes in a row have hung, evaluations fail at once for this long.

The run can then end without waiting for further processes.
"""

_BETWEEN_STEPS = "This machine's node evaluates between its steps."
_INSTEAD = "This machine's learner keeps failing, so a separate process evaluates instead."

logger = logging.getLogger(__name__)


class NoLearner(Enum):
    """Why the node has no learner. Each value is the sentence that the status page shows."""

    NONE = None
    STARTING = "Evaluation waits for this machine's learner."
    PAUSED = "Evaluation waits while this machine's node is paused."


class GaveWay(Exception):
    """The evaluation was cancelled, because the learner has come or gone, or for a pause.

    This is no failure, and the schedule decides again.
    """


class EvaluationHangs(UserError):
    """Two evaluation processes in a row have hung, so trying again would not help."""


class ModelProcess:
    """Evaluates one model at a time, while `run` runs."""

    def __init__(self, spec: RunSpec, directory: Path, options: ProcessOptions) -> None:
        self.options = options
        """What the next evaluation process may use."""
        self._spec = spec
        self._directory = directory
        self._evaluation = HeldOutEvaluation(spec, directory)
        self._learner: LoadedModel | NoLearner = NoLearner.NONE
        self._process: EvaluationProcess | None = None
        self._process_account = LocalEvaluations(every_steps=0, has_own_data=False)
        """What all evaluation processes have counted and spent, since each is short-lived."""
        self._held_out = UNKNOWN_SIZE
        self._wants_process = False
        self._is_busy = False
        self._load_s = 0.0
        """How long the last evaluation process took to load the model."""
        self._num_hangs = 0
        self._rests_until = 0.0
        self._changes = Changes()

    async def use(self, learner: LoadedModel | NoLearner) -> None:
        """Evaluates in this learner from now on, or else as `NoLearner` says.

        It returns once an evaluation process that is no longer wanted has freed its memory.
        """
        self._learner = learner
        self._changes.notify()
        await self._changes.until(lambda: self._process is None or self._needs_process)

    @property
    def has_learner(self) -> bool:
        """Whether evaluations take their time from a learner's training."""
        return not (isinstance(self._learner, NoLearner) or self._learner.is_failing)

    @property
    def is_paused(self) -> bool:
        return self._learner is NoLearner.PAUSED

    @property
    def held_out(self) -> HeldOutSize:
        """The size of the held-out data, as any process has last reported it."""
        account = self._account()
        if account and account.is_counted:
            self._held_out = account.held_out
        return self._held_out

    @property
    def sentence(self) -> str | None:
        """Says where the node evaluates, for the status page."""
        if isinstance(self._learner, NoLearner):
            sentence: str | None = self._learner.value
            return sentence
        if self._learner.is_failing:
            return _INSTEAD
        return _BETWEEN_STEPS if self._learner.is_up else NoLearner.STARTING.value

    def costs(self) -> Costs | None:
        """Returns the time that evaluations have taken and will take, or None if they must wait."""
        account = self._account()
        return account.account.costs(_now()) if account else None

    def loading_s(self, forecast_s: float) -> float:
        """Estimates how long the next evaluation waits for the model to be loaded."""
        return (self._load_s or forecast_s) if self._needs_process else 0.0

    def count(self) -> Count | None:
        """Returns the progress of the evaluation that is under way, if there is one."""
        if self._process:
            return self._process.loading or self._evaluation.count(self._process)
        learner = self._learner
        return None if isinstance(learner, NoLearner) else self._evaluation.count(learner)

    async def run(self) -> None:
        """Runs an evaluation process whenever one is wanted, until cancelled."""
        self._process_account.account.begin(_now())
        while True:
            await self._changes.until(lambda: self._wants_process)
            async with running_evaluation_process(
                self._spec, self._directory, self.options, self._process_account
            ) as self._process:
                self._changes.notify()
                await first_of(self._until_idle(), self._until_unwanted())
                self._wants_process = False
            self._process = None
            self._changes.notify()

    async def evaluate(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates as `HeldOutEvaluation.evaluate` does. Raises P2PDilocoError.

        Raises GaveWay if the learner comes or goes meanwhile, since the sample was chosen for it.
        """
        place = self._place()
        work = asyncio.create_task(self._retrying(anchors, wanted), name="evaluating")
        try:
            while place is self._place():
                done, _ = await asyncio.wait((work,), timeout=POLL_S)
                if done:
                    return work.result()
        except StoppedError:
            pass
        finally:
            if work.cancel():
                await asyncio.wait((work,))
        raise GaveWay("this machine's learner has come or gone")

    async def check(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        """Evaluates unwitnessed work. Without a learner, checks have a budget of their own."""
        with self._process_account.account.uncharged():
            return (await self.evaluate(anchors, EvaluationOptions())).merged

    def _place(self) -> LoadedModel | NoLearner:
        """Returns the learner that evaluates, or why none does."""
        learner = self._learner
        return learner if isinstance(learner, NoLearner) or self.has_learner else NoLearner.NONE

    @property
    def _needs_process(self) -> bool:
        return self._place() is NoLearner.NONE

    def _account(self) -> LocalEvaluations | None:
        """Returns the account of the process that evaluates, or None if evaluations must wait."""
        place = self._place()
        if isinstance(place, NoLearner):
            return self._process_account if place is NoLearner.NONE else None
        return place.evaluations if place.is_up else None

    async def _retrying(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates, and retries a final evaluation, since no later one would make up for it."""
        for _ in range(FINAL_RETRIES if wanted.is_final else 0):
            try:
                return await self._once(anchors, wanted)
            except NotEnoughMemory, EvaluationHangs, StoppedError:
                raise
            except P2PDilocoError as error:
                logger.info("the evaluation is tried again: %s", error)
                await asyncio.sleep(2 * POLL_S)  # A learner that now counts as failing is noticed.
        return await self._once(anchors, wanted)

    async def _once(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        place = self._place()
        if place is NoLearner.NONE:
            return await self._in_process(anchors, wanted)
        while isinstance(place, NoLearner) or not place.is_up:  # noqa: ASYNC110 (it has no event)
            await asyncio.sleep(POLL_S)
        return await self._evaluation.evaluate(place, anchors, wanted)

    async def _in_process(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates in the evaluation process, which is ended if it fails or is interrupted."""
        if _now() < self._rests_until:
            raise EvaluationHangs("the evaluation process has hung twice")
        is_reusable = False
        self._is_busy = True
        self._changes.notify()
        try:
            process = await self._loaded_process()
            found = await self._evaluation.evaluate(process, anchors, wanted)
            self._num_hangs = 0
            is_reusable = process.is_up
            return found
        except ProcessHung as error:  # The log has the hang, with the process's stack.
            self._num_hangs += 1
            if self._num_hangs < 2:
                raise
            self._rests_until = _now() + REST_S
            logger.warning("for %.0f s nothing is evaluated", REST_S)
            raise EvaluationHangs("the evaluation process has hung twice") from error
        finally:
            self._is_busy = False
            if not is_reusable:
                self._wants_process = False
            self._changes.notify()

    async def _loaded_process(self) -> EvaluationProcess:
        """Returns the evaluation process, after starting one if need be. Raises UserError.

        The first load is free, as a learner's is. Later ones are charged to the budget.
        """
        if self._wants_process and self._process and self._process.is_up:
            return self._process
        self._wants_process = False  # `run` must end a failed process before it starts another.
        self._changes.notify()
        await self._changes.until(lambda: self._process is None)
        began_at = _now()
        self._wants_process = True
        self._changes.notify()
        await self._changes.until(lambda: self._process)
        process = self._process
        assert process
        await process.until_up()
        if self._load_s:
            self._process_account.account.charge(_now() - began_at, sample_share=None)
        self._load_s = _now() - began_at
        return process

    async def _until_idle(self) -> None:
        with suppress(TimeoutError):
            while True:
                await self._changes.until(lambda: not self._is_busy)
                async with asyncio.timeout(IDLE_S):
                    await self._changes.until(lambda: self._is_busy)

    async def _until_unwanted(self) -> None:
        await self._changes.until(lambda: not (self._wants_process and self._needs_process))


def _now() -> float:
    return asyncio.get_running_loop().time()
