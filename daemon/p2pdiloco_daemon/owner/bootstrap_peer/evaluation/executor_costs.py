"""Tracks how fast the bootstrap peer's evaluations are, and how much time they have taken.

The bootstrap peer has no learner of its own. Its evaluations run in an executor, which is the
owner's learner if there is one, and otherwise a child process that loads the model anew each time.
"""

from collections.abc import Sequence
from typing import Protocol

from p2pdiloco.node import Node
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import Costs, HeldOutSize
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child import (
    EvaluationOptions,
    Findings,
)
from p2pdiloco_daemon.owner.preflight.evaluation_forecast import EvaluationForecast


class Executors(Protocol):
    """The two places where evaluations run: the owner's learner, or else a child process."""

    held_out: HeldOutSize
    """The number of held-out examples, as far as it is known."""
    child_sample_s: float
    """A child's time for the standard sample (see `sample_sizes.py`), or 0 if that is unknown."""

    @property
    def uses_child(self) -> bool:
        """Whether evaluations currently run in a child process."""

    @property
    def is_paused(self) -> bool:
        """Whether the owner has paused this machine, so that nothing may be evaluated."""

    async def learner_costs(self) -> Costs | None:
        """Returns the learner's costs, or None if it is not ready."""

    async def evaluate(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates the merged model with these weights, and whatever else `wanted` asks for.

        With empty `anchors`, only the base model is evaluated. May raise GaveWay.
        """


class ExecutorCosts:
    """The current executor's costs. A learner counts its own, and this class counts a child's."""

    def __init__(
        self, node: Node, executors: Executors, forecast: EvaluationForecast | None
    ) -> None:
        self.standard_sample_s = 0.0
        """How long the executor takes for the standard sample, or 0 if that is unknown."""
        self.last_child_s = 0.0
        """How long a child took for its last point of the curve, including loading the model."""
        self._node = node
        self._executors = executors
        self._forecast = forecast
        self._child_elapsed_s = 0.0
        """How long the run has had a child as its executor. The child's budget grows with it."""
        self._child_spent_s = 0.0

    async def refresh(self) -> Costs | None:
        """Updates `standard_sample_s`, and returns the costs, or None if no executor is ready."""
        if self._executors.uses_child:
            self.standard_sample_s = self._executors.child_sample_s
            return Costs(self._child_elapsed_s, self._child_spent_s, self.standard_sample_s)
        costs = await self._executors.learner_costs()
        if costs is None:
            return None
        if self._forecast and self._node.read.progress().awaits_start:
            # The learner has taken no step yet from which it could predict its speed.
            self.standard_sample_s = self._forecast.full_sample_s
        else:
            self.standard_sample_s = costs.standard_sample_s
        return costs

    def add_run_time(self, seconds: float) -> None:
        """Counts time of the run towards the child's budget, if a child is the executor."""
        if self._executors.uses_child:
            self._child_elapsed_s += seconds

    def charge_child(self, seconds: float) -> None:
        """Charges a point of the curve to the child's budget."""
        self.last_child_s = seconds
        self._child_spent_s += seconds
