"""Distinguishes a helper process that hangs from one that is starved by an overloaded machine."""

import asyncio

import psutil

BUSY_CORES = 0.02
"""A process that uses less than this share of a core is idle, apart from background threads."""

STARVED_SHARE = 0.1
"""While a process waits for a core or a disk, at least this share of its silence counts."""

_WAITING = (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)


class Silence:
    """Measures how long a process has not answered although it could have.

    The caller adds the nominal time of each unanswered poll, so a suspend does not count.
    """

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self.reset()

    def reset(self) -> None:
        """Notes that the process has answered."""
        self.total_s = 0.0
        """The time since the process last answered."""
        self.charged_s = 0.0
        """The part of `total_s` that the machine's load does not explain."""
        self.stopped_s = 0.0
        """The time for which a signal has kept the process stopped."""
        self._cpu_s: float | None = None

    async def add(self, seconds: float) -> None:
        """Notes a poll of this length that the process has not answered.

        A busy process is charged only for the share of a core that it actually got.
        """
        status, cpu_s = await asyncio.to_thread(usage_of, self._pid)
        cores = 0.0 if self._cpu_s is None else (cpu_s - self._cpu_s) / seconds
        self._cpu_s = cpu_s
        is_busy = cores >= BUSY_CORES or status in _WAITING
        share = min(max(cores, STARVED_SHARE), 1.0) if is_busy else 1.0
        is_stopped = status == psutil.STATUS_STOPPED and not is_busy
        self.total_s += seconds
        self.charged_s += share * seconds
        self.stopped_s = self.stopped_s + seconds if is_stopped else 0.0


def status_of(process: psutil.Process) -> str:
    """Returns a process's status, in which "running" means that it has a core or waits for one.

    Only Linux tells that. On macOS, psutil also reports a sleeping process as running.
    """
    status = process.status()
    if status == psutil.STATUS_RUNNING and not psutil.LINUX:
        return psutil.STATUS_SLEEPING
    return status


def usage_of(pid: int) -> tuple[str, float]:
    """Returns the status of a process and the processor time that it has used. This blocks."""
    try:
        process = psutil.Process(pid)
        times = process.cpu_times()
        return status_of(process), times.user + times.system
    except psutil.Error, OSError:  # It has just ended, or no file can be opened.
        return psutil.STATUS_SLEEPING, 0.0
