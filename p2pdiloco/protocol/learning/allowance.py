"""Limits the learner to its share of the tokens that the run has left.

A run ends when enough tokens have been merged, but a fast learner could train a short run several
times over while a single merge is under way. The learner therefore rests once it has trained its
share. Its work is then merged at once, and if that does not reach the end, the remaining tokens are
shared out again. While the run waits for an absent member, the learners train only up to an earlier
limit, the *head start*; see `presence/attendance.py`.

The learner enforces the limit itself, because it reports its steps only a few times a second.
"""

import math

from p2pdiloco.protocol.actions import LimitLearner
from p2pdiloco.protocol.ending import Progress
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.state import CoreState

SURPLUS = 1 / 128
"""The fraction by which all shares together exceed the run's tokens.

With this surplus, one merge usually reaches the end, and the learners of a long run get there
before they have to rest. It is small, because rates that decay are next to zero by then.
"""
SURPLUS_UNHURRIED = 1 / 32
"""Replaces `SURPLUS` where a further merge would keep resting learners waiting for long."""
REST_MAX_S = 60.0
REST_MAX_PERIODS = 3
"""If nothing is merged for `REST_MAX_S` plus this many periods, the learner's limit is lifted.

This applies only where the next merge may need more steps from a resting learner, as in gossip.
"""


class Allowance:
    """Sets the learner's limit on tokens, and marks the learner as resting when it reaches it."""

    def __init__(self, node: CoreState, progress: Progress) -> None:
        self._node = node
        self._progress = progress
        self._num_tokens = 0
        """The tokens that the current learner process has trained."""
        self._limit: int | None = None
        self._was_stopped = False
        self._rest = (-1, 0.0)
        """The run's merged tokens when the learner last began to rest, and the time of that."""

    def learner_started(self) -> None:
        self._num_tokens = 0
        self._limit = None

    def steps_done(self, tokens: int) -> None:
        self._num_tokens += tokens

    def update(self) -> bool:
        """Sends the learner its new limit, and returns whether it has begun or stopped resting."""
        node = self._node
        left = self._tokens_left()
        limit = None if left is None else self._num_tokens + left
        if node.learner_alive and limit != self._limit:
            self._limit = limit
            node.do(LimitLearner(limit))
        learner = node.learner
        was_resting = node.learner.is_resting
        learner.is_resting = (left == 0 or learner.at_loop_end is not None) and not node.is_ending
        if node.stops_learner and not self._was_stopped and learner.stepped_at < node.now:
            learner.busy_until = learner.stepped_at + pace.update_s(node)
        self._was_stopped = node.stops_learner
        if learner.is_resting or was_resting:
            learner.stepped_at = node.now
        return learner.is_resting != was_resting

    def _tokens_left(self) -> int | None:
        """Returns how many more tokens the learner may train, or None if it has no limit."""
        node = self._node
        if node.is_uplink_too_slow and node.learner_alive:
            return 0
        if node.end_tokens is None or node.config.rolls_out or not node.learner_alive:
            return None
        if node.is_ending:  # The learner is paused, but a dense last merge may need one more step.
            return 1
        if node.wait.reason:
            return 0
        # Only adaptive rounds open without delay while all learners rest.
        surplus = SURPLUS if node.config.adaptive else SURPLUS_UNHURRIED
        tokens = node.wait.head_start or node.end_tokens
        left = max(0, math.ceil(self._progress.share_left((1 + surplus) * tokens)))
        has_rested_too_long = left == 0 and not self._may_rest()
        return None if has_rested_too_long else left

    def _may_rest(self) -> bool:
        """Returns whether the learner may go on resting, or has waited too long for a merge."""
        node = self._node
        merged = self._progress.tokens_merged
        merged_before, _ = self._rest
        # The wait starts anew after a merge, and while further steps would not bring one about.
        if merged_before != merged or self._progress.merges_when_resting or node.lacks_quorum:
            self._rest = merged, node.now
        period_s = (
            node.plan.period_s if node.plan else node.times.inner_steps * pace.swarm_step_s(node)
        )
        patience_s = REST_MAX_S * node.membership.slowness + REST_MAX_PERIODS * period_s
        _, resting_since = self._rest
        return node.now < resting_since + patience_s
