"""Decides when the round of an RL step opens. It is the only round that waits for stragglers."""

from collections.abc import Sequence
from typing import NamedTuple

from p2pdiloco.protocol.register import FragmentProgress

REST_MAX_S = 300.0
"""The longest that an RL step waits for stragglers."""
SLOWNESS_MAX = 16.0
"""No RL step waits for a learner that is more than this many times as slow as the fastest."""


class ShareProgress(NamedTuple):
    """How far a learner is with its share of the step."""

    is_done: bool
    has_tokens: bool
    """Whether its last inner step had any."""
    share_s: float
    """The time that its recent shares have taken."""
    speed: float
    """Its `learning_speed`, or 0 if that is unknown."""
    is_own: bool = False


def is_step_due(register: FragmentProgress, learners: Sequence[ShareProgress], now: float) -> bool:
    """Returns whether the round of an RL step opens. A wait's start is kept in `shares_done`.

    Shares follow the learners' speeds, so all should finish together, and the round opens when they
    have. Learners with an empty share do not count, nor do those that are busy with an earlier
    step.

    Once the median learner or our own is done, the others get a limited time, which ends when the
    dispatcher has said that their shares are late. Only those count that are known to be fast
    enough for a share of some size. A straggler's work goes into the next merge.
    """
    working = [each for each in learners if each.has_tokens or not each.is_done]
    if not working:
        return bool(learners)
    done = [each for each in working if each.is_done]
    if 2 * len(done) <= len(working) and not any(each.is_own for each in done):
        return False
    speed_min = max(each.speed for each in working) / SLOWNESS_MAX
    awaited = [each for each in working if not each.is_done and each.speed >= speed_min]
    dealt_version, late_at = register.shares_late
    are_late = dealt_version == register.version and now >= late_at
    if not awaited or are_late or register.installed != register.version:
        return True
    if register.shares_done[0] != register.version:
        register.shares_done = (register.version, now)
    done_at = register.shares_done[1]
    # They get as long again as the step has taken, or twice their usual time if that is more.
    wait_s = max(done_at - register.installed_at, *(2 * each.share_s for each in awaited))
    return now >= done_at + min(wait_s, REST_MAX_S)
