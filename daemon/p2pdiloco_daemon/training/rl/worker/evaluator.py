"""Evaluates an RL run's models for the owner's node, with its rollout worker."""

from collections.abc import Sequence

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE
from p2pdiloco_daemon.system.processes.shared_memory import Vector
from p2pdiloco_daemon.training.learner.messages import IncomingEvaluated
from p2pdiloco_daemon.training.learner.supervision.learner import Learner, StoppedError
from p2pdiloco_daemon.training.rl.worker.messages import Evaluating
from p2pdiloco_daemon.training.rl.worker.worker import RolloutEvent, Rollouts


class WorkerEvaluator:
    """A `LoadedModel` that evaluates with the rollout worker, where other runs use the learner.

    The time that this takes is charged to the learner's budget for evaluations.
    """

    def __init__(self, learner: Learner, rollouts: Rollouts) -> None:
        self.evaluations = learner.evaluations
        self._learner = learner
        self._rollouts = rollouts

    @property
    def is_up(self) -> bool:
        return self._rollouts.version is not None

    @property
    def is_failing(self) -> bool:
        return self._learner.is_failing or self._rollouts.is_failing

    def on_worker(self, event: RolloutEvent) -> None:
        if isinstance(event, Evaluating):
            self.evaluations.counts = (event.num_done, event.num_tasks)

    async def evaluate_anchors(
        self, anchors: Sequence[Vector], wants_answers: bool, sample_share: float, answers_s: float
    ) -> IncomingEvaluated:
        """Plays the held-out tasks, and returns the negated mean reward as the loss.

        All tasks are played, whatever `sample_share` is. A request for sample answers gets none.
        Raises P2PDilocoError.
        """
        if wants_answers:
            return IncomingEvaluated(0.0, was_evaluated=True, answers="[]")
        try:
            evaluated = await self._rollouts.evaluate(anchors)
        except P2PDilocoError as error:
            if self._rollouts.is_stopping:
                raise StoppedError("the rollout worker has stopped with its node") from error
            raise
        finally:
            self.evaluations.counts = (0, 0)
        has_reused = not evaluated.seconds
        if not has_reused:
            self.evaluations.account.charge(evaluated.seconds, STANDARD_SAMPLE)
        return IncomingEvaluated(
            -evaluated.reward,
            was_evaluated=True,
            precision=evaluated.precision,
            num_examples=evaluated.num_tasks,
            seconds=evaluated.seconds,
            has_reused=has_reused,
        )
