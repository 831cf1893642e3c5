"""Detects a hung child: a learner, a rollout worker or an evaluation.

A child is hung once it has had work and made no progress until its deadline. Polls are counted, not
seconds, so a machine may sleep. docs/explanation/failures.md has the deadlines.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import NamedTuple

import psutil

POLL_S = 2.0
HEARTBEAT_S = 5.0
"""The interval at which a child that waits or evaluates reports."""
STOPPED_S = 20.0
"""The deadline of a process that a signal has stopped, which no slow machine explains."""
DEADLINE_S = 60.0
LONG_DEADLINE_S = 300.0
"""The deadline where any step may take minutes, as with a recompilation or a float64 replay."""
MARGIN, SILENCES_KEPT = 10, 32
"""The deadline is at least `MARGIN` times the longest of the last silences."""
LENGTHY_IDLE, LENGTHY_BUSY = 2, 10
"""The deadlines that a lengthy activity may spend asleep, or computing."""
SCORING_DOUBLINGS_MAX = 2
"""An evaluation reports after each layer, so a slow one needs no more, and others wait for it."""

BUSY_CORES, BUSY_BYTES = 0.02, 1 << 15
"""Less than this in a poll is the noise of background threads."""
STARVED_CORES = 0.1
"""A process that waits for a core or a disk is charged its CPU time, and at least this share."""


class Activity(Enum):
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
    """Watches one process after the other, and is more patient after a hang."""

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
        """Returns how the process hangs. Withdrawn work does not reset the count, because callers
        time out sooner."""
        usage, age_s = None, 0.0
        while self._charged_s < self._deadline_s:
            await asyncio.sleep(POLL_S)
            age_s += POLL_S
            before = usage
            usage = await asyncio.to_thread(usage_of, pid) if self._silent_s else None
            if has_work():
                self._charge(before or usage or Usage(), usage or Usage())
            if self._stopped_s >= STOPPED_S:
                return f"it was stopped for {STOPPED_S:.0f} s while {self.activity.value}"
        if age_s < MARGIN * self._silent_s:  # it may only be slow, unless it has long kept up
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
    status, cpu_s, disk_bytes = Usage()
    for process in process_tree(pid):
        with suppress(psutil.Error):  # it has just ended
            status = process.status() if process.pid == pid else status
            cpu_s += sum(process.cpu_times()[:4])  # with that of ended children, such as compilers
            if hasattr(process, "io_counters"):  # macOS has none
                counters = process.io_counters()
                disk_bytes += counters.read_bytes + counters.write_bytes
    return Usage(status, cpu_s, disk_bytes)
