"""Detects a hung child: a learner, a rollout worker or an evaluation.

While a child has work and reports no progress, each poll charges some time against its deadline.
The child counts as hung when the deadline is used up. We count polls, not seconds, so a suspend
does not trigger this. docs/explanation/failures.md lists the deadlines.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import NamedTuple

import psutil

from p2pdiloco_bootstrap.silence import status_of

POLL_S = 2.0
HEARTBEAT_S = 5.0
"""The interval at which a child reports while it waits or evaluates."""
STOPPED_S = 20.0
"""The deadline of a process that a signal has stopped. It is short, because a slow machine cannot
explain that state."""
DEADLINE_S = 60.0
LONG_DEADLINE_S = 300.0
"""The deadline where any step may take minutes, as with a recompilation or a float64 replay."""
MARGIN = 10
"""The deadline is at least this many times the longest of the recent silences."""
SILENCES_KEPT = 32
LENGTHY_IDLE = 2
"""A lengthy activity gets this many deadlines while the process is idle."""
LENGTHY_BUSY = 10
"""A lengthy activity gets this many deadlines while the process computes or uses the disk."""
SCORING_DOUBLINGS_MAX = 2
"""How often the deadline of an evaluation may double after hangs. An evaluation reports after each
layer, so a slow one needs no more, and other work waits for it."""

BUSY_CORES = 0.02
BUSY_BYTES = 1 << 15
"""A process that uses less CPU and disk than this in a poll is idle, but for background threads."""
STARVED_CORES = 0.1
"""A busy process is charged only its CPU time, since it may be waiting for a core or a disk. It is
charged at least this share of each poll, so that it cannot hang forever."""


class Activity(Enum):
    """What a child is doing. The values complete a message that ends in "while"."""

    LOADING = "loading"
    WARMING_UP = "warming up"
    WARMING_UP_GPU = "warming up its GPU"
    """Libraries such as flash-linear-attention compile kernels for minutes in the first passes."""
    FIRST_STEP = "taking its first step"
    TRAINING = "training"
    SAVING = "saving"
    SCORING = "evaluating"
    PLAYING = "playing held-out tasks"
    GENERATING = "generating"
    WAITING = "exchanging fragments or waiting"


STARTING = (Activity.LOADING, Activity.WARMING_UP, Activity.WARMING_UP_GPU)
_LENGTHY = (
    Activity.LOADING,
    Activity.WARMING_UP_GPU,
    Activity.FIRST_STEP,
    Activity.SAVING,
    Activity.PLAYING,
)
"""The activities that report no progress, and whose length no earlier step predicts."""


class Usage(NamedTuple):
    """A process's state, and its totals with those of its descendants."""

    status: str = psutil.STATUS_SLEEPING
    cpu_s: float = 0.0
    disk_bytes: int = 0


class Watchdog:
    """Watches one process after another. After a hang, it doubles the deadline of that activity."""

    def __init__(self, deadline_s: float = DEADLINE_S) -> None:
        self.activity = Activity.LOADING
        self._least_s = deadline_s
        self._doublings: Counter[Activity] = Counter()
        self._silences_s: deque[float] = deque([0.0], maxlen=SILENCES_KEPT)
        self._silent_s = self._charged_s = self._stopped_s = 0.0

    def reset(self) -> None:
        """Prepares for a new process."""
        self._silent_s = 0.0
        self.progress(Activity.LOADING)

    def progress(self, activity: Activity | None = None) -> None:
        """Notes that the child has made progress, and what it does next."""
        if self._silent_s and self.activity not in (Activity.LOADING, Activity.WAITING):
            self._silences_s.append(self._silent_s)
        self.activity = activity or self.activity
        self._silent_s = self._charged_s = self._stopped_s = 0.0

    async def until_hung(self, pid: int, has_work: Callable[[], bool] = lambda: True) -> str:
        """Waits until the process hangs, and returns a description of the hang.

        Polls in which `has_work` is false are not charged. They do not reset the count either,
        because callers time out and withdraw their work before the deadline.
        """
        usage = None
        age_s = 0.0
        while self._charged_s < self._deadline_s:
            await asyncio.sleep(POLL_S)
            age_s += POLL_S
            before = usage
            usage = await asyncio.to_thread(usage_of, pid) if self._silent_s else None
            if has_work():
                self._charge(before or usage or Usage(), usage or Usage())
            if self._stopped_s >= STOPPED_S:
                return f"it was stopped for {STOPPED_S:.0f} s while {self.activity.value}"
        # Unless the process has kept up for long, it may only be slow.
        if age_s < MARGIN * self._silent_s:
            self._doublings[self.activity] += 1
        silence = f"it had work and said nothing for {self._silent_s:.0f} s"
        return f"{silence} while {self.activity.value}"

    @property
    def _deadline_s(self) -> float:
        doublings = self._doublings[self.activity]
        if self.activity is Activity.SCORING:
            doublings = min(doublings, SCORING_DOUBLINGS_MAX)
        return max(self._least_s, MARGIN * max(self._silences_s)) * 2.0**doublings

    def _charge(self, before: Usage, usage: Usage) -> None:
        """Charges one poll of silence, given the usage at the previous poll and at this one."""
        cores = (usage.cpu_s - before.cpu_s) / POLL_S
        uses_disk = usage.disk_bytes - before.disk_bytes >= BUSY_BYTES
        is_busy = cores >= BUSY_CORES or uses_disk or usage.status == psutil.STATUS_RUNNING
        share = min(max(cores, STARVED_CORES), 1.0) if is_busy else 1.0
        if self.activity in _LENGTHY:
            share /= LENGTHY_BUSY if is_busy else LENGTHY_IDLE
        is_stopped = usage.status == psutil.STATUS_STOPPED and not is_busy
        self._stopped_s = self._stopped_s + POLL_S if is_stopped else 0.0
        self._silent_s += POLL_S
        self._charged_s += share * POLL_S


def process_tree(pid: int) -> list[psutil.Process]:
    """Returns a process and then its descendants, or nothing if it has ended. This blocks."""
    with suppress(psutil.Error):
        leader = psutil.Process(pid)
        return [leader, *leader.children(recursive=True)]
    return []


def usage_of(pid: int) -> Usage:
    """Returns the state of a process, and the CPU time and disk traffic of its tree.

    This blocks.
    """
    status, cpu_s, disk_bytes = Usage()
    for process in process_tree(pid):
        with suppress(psutil.Error):  # The process has just ended.
            status = status_of(process) if process.pid == pid else status
            # This includes the time of ended children, such as compilers.
            cpu_s += sum(process.cpu_times()[:4])
            if hasattr(process, "io_counters"):  # macOS has none
                counters = process.io_counters()
                disk_bytes += counters.read_bytes + counters.write_bytes
    return Usage(status, cpu_s, disk_bytes)
