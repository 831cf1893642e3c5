"""Plays an RL run's held-out tasks inside the rollout worker, for the owner's bootstrap peer.

The evaluated weights are not those of the run's current step. They therefore get an engine of their
own, on the same base, which exists only during the evaluation.
"""

import gc
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from torch import Tensor

from p2pdiloco.errors import P2PDilocoError, one_line
from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.rollout.backend import Backend, with_room
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.local_rollout import LocalRollout
from p2pdiloco_daemon.training.rl.held_out import HELD_OUT_TASKS, Played, result_of
from p2pdiloco_daemon.training.rl.worker.messages import (
    Evaluate,
    Evaluated,
    Evaluating,
    Message,
    RequestRefused,
)

COUNT_PERIOD_S = 1.0
"""The shortest time between two reports of progress, which also show that the worker is alive."""


@dataclass(slots=True)
class _Evaluation:
    command: Evaluate
    weights: Mapping[str, Tensor]
    digest: str
    rollout: LocalRollout | None = None
    """None until the first step."""
    busy_s: float = 0.0


class Evaluations:
    """Answers `Evaluate`, one at a time. Both functions take the number of tasks."""

    def __init__(
        self,
        new_engine: Callable[[int], Backend],
        rules_of: Callable[[int], RolloutConfig],
        precision: str,
        post: Callable[[Message], None],
    ) -> None:
        self._new_engine = new_engine
        self._rules_of = rules_of
        self._precision = precision
        self._post = post
        self._open: _Evaluation | None = None
        self._count_at = 0.0
        self._results: dict[str, Played] = {}
        """The results by the digest of their weights, since the run's result asks again."""

    @property
    def has_work(self) -> bool:
        return self._open is not None

    def submit(self, command: Evaluate, weights: Mapping[str, Tensor], digest: str) -> None:
        """Begins an evaluation. The weights must stay as they are until it is answered."""
        if digest in self._results:
            self._post(self._answer(command, self._results[digest], busy_s=0.0))
        else:
            self._open = _Evaluation(command, weights, digest)

    def cancel(self, number: int) -> None:
        """Cancels an evaluation. Unknown numbers are ignored."""
        if self._open and self._open.command.id == number:
            self._close()

    def limit_cache(self, num_bytes: int) -> None:
        """Frees the cache down to this size, as `Backend.limit_cache` does."""
        if self._open and self._open.rollout:
            self._open.rollout.engine.limit_cache(num_bytes)

    def report(self) -> None:
        """Reports the progress of the evaluation, if there is one and a report is due."""
        evaluation = self._open
        if evaluation and time.monotonic() >= self._count_at:
            self._count_at = time.monotonic() + COUNT_PERIOD_S
            num_done = len(evaluation.rollout.episodes) if evaluation.rollout else 0
            self._post(Evaluating(num_done, HELD_OUT_TASKS))

    def step(self) -> None:
        """Runs one pass, and answers after the last. A failure ends only the evaluation."""
        assert self._open
        answer: Evaluated | RequestRefused | None
        try:
            answer = self._step(self._open)
        except (P2PDilocoError, MemoryError, RuntimeError) as error:
            if not (isinstance(error, P2PDilocoError) or is_out_of_memory(error)):
                raise
            answer = RequestRefused(self._open.command.id, one_line(error), is_busy=False)
        if answer:
            self._close()
            self._post(answer)

    def _close(self) -> None:
        self._open = None
        gc.collect()  # A model's modules refer to each other.

    def _step(self, evaluation: _Evaluation) -> Evaluated | None:
        began_at = time.monotonic()
        if evaluation.rollout is None:
            rules = self._rules_of(HELD_OUT_TASKS)
            engine = self._new_engine(HELD_OUT_TASKS)
            engine.swap(evaluation.weights, version=0)
            evaluation.rollout = LocalRollout(engine, rules)
        else:
            with_room(evaluation.rollout.engine, evaluation.rollout.step)
        evaluation.busy_s += time.monotonic() - began_at
        if not evaluation.rollout.is_done:
            return None
        result = result_of(evaluation.rollout)
        self._results[evaluation.digest] = result
        return self._answer(evaluation.command, result, evaluation.busy_s)

    def _answer(self, command: Evaluate, result: Played, busy_s: float) -> Evaluated:
        return Evaluated(command.id, result.reward, result.num_tasks, self._precision, busy_s)
