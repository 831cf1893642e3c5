"""The interface of a process that holds a run's model, and evaluates other weights in it."""

from collections.abc import Sequence
from typing import Protocol

from p2pdiloco_daemon.system.processes.shared_memory import Vector
from p2pdiloco_daemon.training.learner.messages import IncomingEvaluated
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations


class LoadedModel(Protocol):
    """A `Learner`, which documents the members, or what evaluates in its place.

    That is the rollout worker in an RL run, and the evaluation process on a node without a learner.
    """

    evaluations: LocalEvaluations

    @property
    def is_up(self) -> bool: ...

    @property
    def is_failing(self) -> bool: ...

    async def evaluate_anchors(
        self, anchors: Sequence[Vector], wants_answers: bool, sample_share: float, answers_s: float
    ) -> IncomingEvaluated: ...
