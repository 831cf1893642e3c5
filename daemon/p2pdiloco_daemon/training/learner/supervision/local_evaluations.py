"""Tracks the time that a learner spends evaluating, and when to evaluate its own model.

The decision itself is made by `p2pdiloco.planning.evaluation`. An evaluation of the learner's own
model is called a *point*, because it adds one to the held-out curve.
"""

import math
from collections.abc import Sequence
from typing import Protocol

from p2pdiloco.planning.evaluation import (
    STANDARD_SAMPLE,
    UNKNOWN_SIZE,
    HeldOutSize,
    LocalFacts,
    TimeAccount,
    next_local_evaluation,
)
from p2pdiloco_daemon.system.processes.shared_memory import Vector
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.messages import IncomingEvaluated


class LoadedModel(Protocol):
    """A process that holds a run's model, and evaluates other weights in it.

    Usually that is a `Learner`, which documents the members. It is the rollout worker in an RL run,
    and the evaluation process on a node without a learner.
    """

    evaluations: LocalEvaluations

    @property
    def is_up(self) -> bool: ...

    @property
    def is_failing(self) -> bool: ...

    async def evaluate_anchors(
        self, anchors: Sequence[Vector], wants_answers: bool, sample_share: float, answers_s: float
    ) -> IncomingEvaluated: ...


class LocalEvaluations:
    """Adds up the times of the learner's steps and evaluations, from its messages.

    It lives in the daemon, so these sums survive a restart of the learner.
    """

    def __init__(self, every_steps: int, has_own_data: bool) -> None:
        self.account = TimeAccount()
        self.held_out = UNKNOWN_SIZE
        self.is_counted = False
        """Whether the learner has reported `held_out`."""
        self.counts = (0, 0)
        """The finished and the total number of examples of the running evaluation, or zeros."""
        self.num_points = 0
        """The number of evaluations of the learner's own model."""
        self._every_steps = every_steps
        self._has_own_data = has_own_data
        self._num_steps = 0
        """The steps since the last evaluation."""
        self._last_point_at = math.inf
        """When the wait for the next evaluation began. It is infinite until the first step."""

    @property
    def _has_stepped(self) -> bool:
        return math.isfinite(self._last_point_at)

    def take(self, message: messages.Message, now: float) -> bool:
        """Notes a message, and returns whether the learner should now evaluate its model."""
        match message:
            case messages.Ready():
                self.counts = (0, 0)
                return self._decide(now, lacks_base=self._has_own_data and message.step == 0)
            case messages.StepsDone():
                self.account.add_steps(now, message.step_s, message.tokens)
                self._num_steps += message.steps
                self._last_point_at = min(self._last_point_at, now - message.step_s)
                return self._decide(now, lacks_base=False)
            case messages.SampleCounted() | messages.Alive():
                self.note_progress(message)
            case messages.Evaluated():
                self.counts = (0, 0)
                self.account.charge(message.seconds, STANDARD_SAMPLE)
                self.num_points += 1
                self._restart_wait(now)
        return False

    def note_progress(self, message: messages.SampleCounted | messages.Alive) -> None:
        """Notes the size of the held-out data, or how far an evaluation has come."""
        match message:
            case messages.SampleCounted():
                self.account.sample_tokens = message.num_tokens
                self.held_out = HeldOutSize(*message.held_out)
                self.is_counted = True
            case messages.Alive(activity=Activity.EVALUATING.name):
                self.counts = (message.num_done, message.num_total)

    def charge(self, command: messages.EvaluateIncoming, reply: messages.IncomingEvaluated) -> None:
        """Charges the time of a requested evaluation, which has ended, to the budget."""
        is_timed = reply.times_its_sample and not command.wants_answers
        self.account.charge(reply.seconds, command.sample_share if is_timed else None)
        self.counts = (0, 0)

    def _decide(self, now: float, lacks_base: bool) -> bool:
        """Returns whether an evaluation should start now, and if so, restarts the wait."""
        facts = LocalFacts(
            costs=self.account.costs(now),
            lacks_base=lacks_base,
            has_stepped_enough=self._num_steps >= self._every_steps,
            last_point_at=self._last_point_at,
        )
        if next_local_evaluation(facts, now).job is None:
            return False
        self._restart_wait(now)  # A failed evaluation sends no answer that would do this.
        return True

    def _restart_wait(self, now: float) -> None:
        self._num_steps = 0
        if self._has_stepped:  # The first wait begins only with the first step.
            self._last_point_at = now
