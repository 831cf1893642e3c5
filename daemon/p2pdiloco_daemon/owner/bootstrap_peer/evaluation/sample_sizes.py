"""Chooses how many held-out examples the loss curve and the final result use.

The unit is the task's standard sample, which takes about as long as a few steps. A size is given as
a `share` of it: 0.5 is half of the standard sample, and 3 is three times as many examples.

The formulas are in `p2pdiloco.planning.evaluation`. This module estimates their inputs.
"""

import math
from collections.abc import Callable

from p2pdiloco.node import Node
from p2pdiloco.planning.duration import Work
from p2pdiloco.planning.evaluation import (
    STANDARD_SAMPLE,
    UNATTENDED_RUN_S,
    curve_share,
    expected_points,
    result_share,
)
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluator import Evaluator
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.model_process import (
    ModelProcess,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import ResultTiming


class SampleSizes:
    """Sizes the samples by the length of the run and the speed of evaluation."""

    def __init__(
        self,
        node: Node,
        evaluator: Evaluator,
        model: ModelProcess,
        forecast: Work | None,
        time_left_s: Callable[[], float],
    ) -> None:
        self._node = node
        self._evaluator = evaluator
        self._model = model
        self._forecast = forecast
        self._time_left_s = time_left_s

    @property
    def standard_sample_s(self) -> float:
        """The time that one model takes for the standard sample, or 0 if that is unknown."""
        costs = self._model.costs()
        if costs and costs.standard_sample_s:
            return costs.standard_sample_s
        # The speed follows from the learner's steps. Without any, the check's forecast is used.
        is_unpredicted = self._node.read.progress().awaits_start or not self._model.has_learner
        is_forecast_used = is_unpredicted and self._node.condition is not Condition.FINISHED
        return self._forecast.standard_sample_s if self._forecast and is_forecast_used else 0.0

    def save_speed(self) -> None:
        """Stores the speed of the process that evaluates, which a new process would not know."""
        costs = self._model.costs()
        if costs and costs.standard_sample_s:
            timing = ResultTiming(
                has_learner=self._model.has_learner, standard_sample_s=costs.standard_sample_s
            )
            self._evaluator.save_timing(timing)

    def for_curve(self) -> float | None:
        """Returns the share for each point of the curve.

        Returns None if the run's length is unknown, or leaves no time for a point.
        """
        if self._is_curve_fixed():
            return self._evaluator.history.sample_share
        standard_sample_s = self.standard_sample_s
        if not standard_sample_s or self._node.config.rolls_out:
            return STANDARD_SAMPLE
        run_s = self._expected_run_s()
        if run_s is None:
            return None
        share = curve_share(run_s, standard_sample_s, self._model.held_out)
        return share if expected_points(run_s, share * standard_sample_s) else None

    def for_result(self) -> float:
        """Returns the share for the final result. A deadline may shrink it yet."""
        standard_sample_s = self.standard_sample_s
        saved = self._evaluator.result_timing  # from before a restart
        if not standard_sample_s and saved and saved.has_learner == self._model.has_learner:
            standard_sample_s = saved.standard_sample_s
        # Without a deadline, the owner waits for the result, so a short run gets a smaller sample.
        is_awaited = math.isinf(self._time_left_s())
        return result_share(self.run_s(), standard_sample_s, self._model.held_out, is_awaited)

    def run_s(self) -> float:
        """Returns the run's length if it ended now, or before its start the expected length."""
        expected_s = self._expected_run_s() if self._node.read.progress().awaits_start else None
        return expected_s or self._evaluator.trained_s

    def _is_curve_fixed(self) -> bool:
        """Returns whether the curve has begun. It keeps its sample, so that its losses compare.

        With a learner, the base model's loss begins it. Without one, the first merged model's loss
        begins it, because no steps tell the speed before the base has been evaluated.
        """
        history = self._evaluator.history
        return bool(history.curve or (history.base and self._model.has_learner))

    def _expected_run_s(self) -> float | None:
        """Estimates the run's length, or returns None while nothing tells it."""
        end_tokens = self._node.read.progress().end_tokens
        tokens_per_s = self._node.read.speed().tokens_per_s
        estimates = [self._forecast.steps_s] if self._forecast else []
        if not end_tokens:  # The run has no planned end, so a usual length is assumed.
            estimates = [UNATTENDED_RUN_S]
        elif tokens_per_s:
            estimates.append(end_tokens / tokens_per_s)
        if not estimates:
            return None
        trained_s = self._evaluator.trained_s
        longest_allowed_s = trained_s + self._time_left_s()
        # An estimate that omits a member's speed is too long, so the shortest is the best.
        run_s = min(*estimates, longest_allowed_s)
        return max(run_s, trained_s)
