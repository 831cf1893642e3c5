"""Detects a hung child: a learner, a rollout worker or an evaluation.

A child hangs if it has work, and shows no progress for `DEADLINE_S`. Three things show progress:

- any message, including the heartbeats that it sends while it loads, runs passes or waits,
- traffic on the disk,
- the use of a core, but only in an activity that cannot send heartbeats.

We count polls, not seconds, so a suspend does not trigger this.
"""

import asyncio
from collections.abc import Callable, Coroutine
from enum import Enum

import psutil

from p2pdiloco_bootstrap.children import BUSY_CORES, WORKING, Usage, usage_of

POLL_S = 2.0
HEARTBEAT_S = 5.0
"""The interval at which a child reports while it waits, loads or runs passes."""
STOPPED_S = 20.0
"""The deadline of a process that a signal has stopped. It is short, because a slow machine cannot
explain that state."""
DEADLINE_S = 300.0
"""The longest time without progress. A hang is rare and rounds go on without the child, while a
deadline that is too short would end a slow machine's work at each try."""
BUSY_S_MAX = 3600.0
"""How long after a child's last message its use of the machine still counts as progress. A process
that hangs may spin, but no compilation or save takes this long."""
BUSY_BYTES = 1 << 15
"""A process that uses less of the disk than this in a poll leaves it idle."""


class Activity(Enum):
    """What a child is doing. The values complete a message that ends in "while"."""

    LOADING = "loading"
    WARMING_UP = "warming up"
    WARMING_UP_GPU = "warming up its GPU"
    """Libraries such as flash-linear-attention compile kernels for minutes in the first passes."""
    FIRST_STEP = "taking its first step"
    TRAINING = "training"
    TRAINING_UNOBSERVED = "taking a step"
    """A step of a plugin's own loop, which may run no passes, or one that awaits other ranks."""
    COMPILING = "compiling"
    SAVING = "saving"
    EVALUATING = "evaluating"
    PLAYING = "playing held-out tasks"
    GENERATING = "generating"
    WAITING = "exchanging fragments or waiting"


STARTING = (Activity.LOADING, Activity.WARMING_UP, Activity.WARMING_UP_GPU)
_WITHOUT_HEARTBEATS = (
    Activity.LOADING,
    Activity.WARMING_UP_GPU,
    Activity.FIRST_STEP,
    Activity.TRAINING_UNOBSERVED,
    Activity.COMPILING,
    Activity.SAVING,
    Activity.PLAYING,
)
"""The activities with long parts that send no heartbeats, such as imports and compilations."""


class Hung(Exception):
    """The child hangs. The message describes how."""


class Watchdog:
    """Watches one process after another."""

    def __init__(self) -> None:
        self.activity = Activity.LOADING
        self._silent_s = 0.0
        """The time since the child's last message."""
        self._stalled_s = 0.0
        """The time since the last sign of progress."""
        self._stopped_s = 0.0

    def reset(self) -> None:
        """Prepares for a new process."""
        self.progress(Activity.LOADING)

    def progress(self, activity: Activity | None = None) -> None:
        """Notes that the child has made progress, and what it does next."""
        self.activity = activity or self.activity
        self._silent_s = self._stalled_s = self._stopped_s = 0.0

    async def unless_hung[T](
        self, work: Coroutine[None, None, T], pid: int, has_work: Callable[[], bool] = lambda: True
    ) -> T:
        """Returns the result of `work`, or cancels it and raises Hung if the process hangs."""
        working = asyncio.create_task(work, name=f"work with process {pid}")
        hang = asyncio.create_task(self.until_hung(pid, has_work), name="watchdog")
        try:
            await asyncio.wait((working, hang), return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            raise Hung(hang.result())
        finally:
            working.cancel()
            hang.cancel()
            await asyncio.wait((working, hang))

    async def until_hung(self, pid: int, has_work: Callable[[], bool] = lambda: True) -> str:
        """Waits until the process hangs, and returns a description of the hang.

        Polls in which `has_work` is false are not counted. They do not reset the count either,
        because callers time out and withdraw their work before the deadline.
        """
        usage = None
        while self._stalled_s < DEADLINE_S:
            await asyncio.sleep(POLL_S)
            before = usage
            # The usage is read only once the child has been silent for a poll.
            usage = await asyncio.to_thread(usage_of, pid) if self._silent_s else None
            if has_work():
                self._charge(before or usage or Usage(), usage or Usage())
            if self._stopped_s >= STOPPED_S:
                return f"it was stopped for {STOPPED_S:.0f} s while {self.activity.value}"
        silence = f"it had work and said nothing for {self._silent_s:.0f} s"
        return f"{silence} while {self.activity.value}"

    def _charge(self, before: Usage, usage: Usage) -> None:
        """Counts one poll of silence, given the usage at the previous poll and at this one."""
        cores = (usage.cpu_s - before.cpu_s) / POLL_S
        uses_disk = usage.disk_bytes - before.disk_bytes >= BUSY_BYTES
        is_busy = cores >= BUSY_CORES or uses_disk or usage.status in WORKING
        # In other activities a busy core proves nothing, as a process spins on a hung GPU.
        has_worked = is_busy if self.activity in _WITHOUT_HEARTBEATS else uses_disk
        has_progressed = has_worked and self._silent_s < BUSY_S_MAX
        is_stopped = usage.status == psutil.STATUS_STOPPED and not is_busy
        self._silent_s += POLL_S
        self._stalled_s = 0.0 if has_progressed else self._stalled_s + POLL_S
        self._stopped_s = self._stopped_s + POLL_S if is_stopped else 0.0
