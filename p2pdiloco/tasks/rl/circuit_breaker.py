"""Limits the time that is spent on calls of an owner's code that hangs or fails slowly.

The code takes one call at a time, so every trajectory or group would otherwise wait out a timeout
of its own. The breaker adds up the time of the calls that have failed since one was completed, in
all and for each task. Beyond a limit, calls fail at once. After a pause they are let through until
one fails again.
"""

from collections.abc import Hashable

TIMEOUTS_MAX = 3
"""All calls are refused once this many timeouts are lost. One task alone cannot lose as many."""
TASK_TIMEOUTS_MAX = 2
"""A task's calls are refused once it has lost this many timeouts. The first may be the fault of a
single answer."""
PAUSE_TIMEOUTS = 2
"""The length of the pause. Code that keeps hanging then takes at most a third of the time."""
TASKS_MAX = 256
"""The most tasks whose failures are remembered. A step or an evaluation rarely has more."""


class CircuitBreaker:
    """The breaker of one process, whose calls time out after `timeout_s`."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._lost = 0.0
        """The time lost since the last reward, in timeouts."""
        self._lost_by_task: dict[Hashable, float] = {}
        self._pause_ends_at = float("-inf")
        self._reason = ""

    def refusal(self, task: Hashable, now: float) -> str | None:
        """Returns the last failure's reason if this task's call is not to be made, or else None."""
        lost_by_task = self._lost_by_task.get(task, 0.0)
        is_open = self._lost >= TIMEOUTS_MAX or lost_by_task >= TASK_TIMEOUTS_MAX
        return self._reason if is_open and now < self._pause_ends_at else None

    def failed(self, task: Hashable, reason: str, began_at: float, now: float) -> None:
        """Records a failed call. It counts as one timeout at most, even with a restart."""
        lost = min(1.0, (now - began_at) / self._timeout_s)
        self._lost += lost
        self._lost_by_task[task] = self._lost_by_task.pop(task, 0.0) + lost
        if len(self._lost_by_task) > TASKS_MAX:
            del self._lost_by_task[next(iter(self._lost_by_task))]
        self._pause_ends_at = now + PAUSE_TIMEOUTS * self._timeout_s
        self._reason = reason

    def rewarded(self, task: Hashable) -> None:
        self._lost = 0.0
        self._lost_by_task.pop(task, None)
