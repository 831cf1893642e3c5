"""Limits the learner to its share of the tokens that the run has left.

A run ends by its merged tokens, and a fast learner can train a short run several times over while
one merge is under way. So it *rests* once it has used its share. Its work is then merged at once,
and if that falls short of the end, the rest is shared out again. The learner counts for itself,
since it reports only a few times a second.
"""

import math

from p2pdiloco.protocol.actions import LimitLearner
from p2pdiloco.protocol.ending import Progress
from p2pdiloco.protocol.state import CoreState

SURPLUS = 1 / 32
"""The share by which the allowances together exceed the run, so that one merge usually reaches the
end. The learners of a long run get there before they rest."""
REST_MAX_S, REST_MAX_PERIODS = 60.0, 3
"""If nothing is merged for this long and this many periods, the learner continues without a limit,
where a synchronizer of 0.3.0 or a partner in gossip may be waiting for its steps."""


class Allowance:
    """Sets the learner's limit on tokens, and marks it as resting once it has reached that."""

    def __init__(self, node: CoreState, progress: Progress) -> None:
        self._node, self._progress = node, progress
        self._num_tokens = 0
        """The tokens that the running learner has trained."""
        self._limit: int | None = None
        self._rest = (-1, 0.0)
        """The merged tokens at which the learner last began to rest, and when."""

    def learner_started(self) -> None:
        self._num_tokens, self._limit = 0, None

    def steps_done(self, tokens: int) -> None:
        self._num_tokens += tokens

    def update(self) -> bool:
        """Tells the learner what has changed. Returns whether it has begun or ceased to rest."""
        node, left = self._node, self._tokens_left()
        limit = None if left is None else self._num_tokens + left
        if node.learner_alive and limit != self._limit:
            self._limit = limit
            node.do(LimitLearner(limit))
        learner, was_resting = node.learner, node.learner.is_resting
        learner.is_resting = (left == 0 or learner.at_loop_end is not None) and not node.is_ending
        if learner.is_resting and not was_resting and learner.stepped_at < node.now:
            learner.busy_until = learner.stepped_at + node.update_s
        if learner.is_resting or was_resting:
            learner.stepped_at = node.now
        return learner.is_resting != was_resting

    def _tokens_left(self) -> int | None:
        node = self._node
        if node.cannot_help and node.learner_alive:
            return 0
        if node.end_tokens is None or node.config.rolls_out or not node.learner_alive:
            return None
        if node.is_ending:  # it is paused, but for the one step that a dense merge may need
            return 1
        left = max(0, math.ceil(self._progress.share_left((1 + SURPLUS) * node.end_tokens)))
        return left if left or self._may_rest() else None

    def _may_rest(self) -> bool:
        node, merged = self._node, self._progress.tokens_merged
        if self._rest[0] != merged or self._progress.merges_when_resting or node.lacks_quorum:
            self._rest = merged, node.now
        period_s = node.plan.period_s if node.plan else node.times.inner_steps * node.swarm_step_s()
        patience_s = REST_MAX_S * node.membership.slowness + REST_MAX_PERIODS * period_s
        return node.now < self._rest[1] + patience_s
