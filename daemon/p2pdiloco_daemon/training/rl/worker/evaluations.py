"""Plays an RL run's held-out tasks inside the rollout worker, for the owner's bootstrap peer.

The evaluated weights are not those of the run's current step. They therefore get an engine of their
own, on the same base, which exists only during the evaluation. The answers are then scored
in a thread, so that a slow reward holds up no turn.
"""

import gc
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

from torch import Tensor

from p2pdiloco.errors import P2PDilocoError, one_line
from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.rollout.backend import Backend, with_room
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.playing import LocalRollout, PlayedTasks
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
    """None before the first step, and after the last."""
    busy_s: float = 0.0
    is_played: bool = False


class Evaluations:
    """Answers `Evaluate`, one at a time. `new_engine` and `rules_of` take the number of tasks."""

    def __init__(
        self,
        new_engine: Callable[[int], Backend],
        rules_of: Callable[[int], RolloutConfig],
        group_size: int,
        precision: str,
        post: Callable[[Message], None],
    ) -> None:
        self._new_engine = new_engine
        self._rules_of = rules_of
        self._group_size = group_size
        self._scorer = ThreadPoolExecutor(1, "held-out rewards")
        self._scoring: Future[tuple[Played, float]] | None = None
        """The latest scoring. The next evaluation waits for it, as both call the owner's code."""
        self._precision = precision
        self._post = post
        self._open: _Evaluation | None = None
        self._report_due_at = 0.0
        self._results: dict[str, Played] = {}
        """The results by the digest of their weights, since the run's end asks for one again."""

    @property
    def has_work(self) -> bool:
        """Whether `step` has a pass to run."""
        is_scoring = self._scoring is not None and not self._scoring.done()
        return self._open is not None and not self._open.is_played and not is_scoring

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
        """Answers an evaluation that has been scored, or else reports its progress when due."""
        evaluation = self._open
        if evaluation and evaluation.is_played and self._scoring and self._scoring.done():
            self._ending_on_failure(self._finish)
        elif evaluation and time.monotonic() >= self._report_due_at:
            self._report_due_at = time.monotonic() + COUNT_PERIOD_S
            num_played = evaluation.rollout.num_ended if evaluation.rollout else 0
            num_done = HELD_OUT_TASKS if evaluation.is_played else num_played
            self._post(Evaluating(num_done, HELD_OUT_TASKS))

    def step(self) -> None:
        """Runs one pass, and begins the scoring after the last."""
        self._ending_on_failure(self._step)

    def _ending_on_failure(self, work: Callable[[_Evaluation], None]) -> None:
        """Does a part of the evaluation. A failure ends only the evaluation."""
        assert self._open
        number = self._open.command.id
        try:
            work(self._open)
        except (P2PDilocoError, MemoryError, RuntimeError) as error:
            if not (isinstance(error, P2PDilocoError) or is_out_of_memory(error)):
                raise
            self._post(RequestRefused(number, one_line(error), is_busy=False))
        else:
            return
        self._close()

    def _close(self) -> None:
        self._open = None
        gc.collect()  # A model's modules refer to each other.

    def _step(self, evaluation: _Evaluation) -> None:
        began_at = time.monotonic()
        if evaluation.rollout is None:
            rules = self._rules_of(HELD_OUT_TASKS)
            engine = self._new_engine(HELD_OUT_TASKS)
            engine.swap(evaluation.weights, version=0)
            evaluation.rollout = LocalRollout(engine, rules)
        else:
            with_room(evaluation.rollout.engine, evaluation.rollout.step)
        evaluation.busy_s += time.monotonic() - began_at
        if evaluation.rollout.is_done:
            self._scoring = self._scorer.submit(self._score, evaluation.rollout.played)
            evaluation.is_played = True
            evaluation.rollout = None
            gc.collect()  # This frees the engine.

    def _score(self, played: PlayedTasks) -> tuple[Played, float]:
        began_at = time.monotonic()
        return result_of(played, self._group_size), time.monotonic() - began_at

    def _finish(self, evaluation: _Evaluation) -> None:
        assert self._scoring
        result, scoring_s = self._scoring.result()
        self._results[evaluation.digest] = result
        self._open = None
        self._post(self._answer(evaluation.command, result, evaluation.busy_s + scoring_s))

    def _answer(self, command: Evaluate, result: Played, busy_s: float) -> Evaluated:
        return Evaluated(command.id, result.reward, result.num_tasks, self._precision, busy_s)
