"""Watches and ends the child processes of an event loop, in this package and in the daemon.

`OutputTail` keeps the last words of a child. `usage_of` tells whether one is working, from which
`Silence` distinguishes a child that hangs from one that is starved by an overloaded machine.
`stop_process` asks a child to exit, and kills it if it does not. In a `guarded_group`, a child
that is not our code ends with this process.
"""

import asyncio
import logging
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple, Protocol

import psutil

BUSY_CORES = 0.02
"""A process that uses less than this share of a core is idle, apart from background threads."""

STARVED_SHARE = 0.1
"""While a process waits for a core or a disk, this share of its silence still counts as a hang."""

WORKING = (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)
"""The states of a process that has a core, or waits for a core or a disk."""

TAIL_BYTES = 1 << 15
"""How much of a child's output is kept. That is enough for tracebacks of 150 frames."""

logger = logging.getLogger(__name__)


class Process(Protocol):
    """The part of `asyncio.subprocess.Process` that a child of the forkserver has too."""

    @property
    def returncode(self) -> int | None: ...
    async def wait(self) -> int: ...
    def terminate(self) -> None: ...
    def kill(self) -> None: ...


class Usage(NamedTuple):
    """A process's state, and its totals with those of its descendants."""

    status: str = psutil.STATUS_SLEEPING
    cpu_s: float = 0.0
    disk_bytes: int = 0


class OutputTail:
    """Logs what the child of this name writes, and keeps the end of it to explain its exit."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._data = b""

    @property
    def text(self) -> str:
        return self._data.decode(errors="replace").strip()

    @property
    def lines(self) -> list[str]:
        return [line.strip() for line in self.text.splitlines()]

    def add(self, data: bytes) -> None:
        if data:
            logger.debug("%s: %s", self._name, data.decode(errors="replace").rstrip())
            self._data = (self._data + data)[-TAIL_BYTES:]

    async def read_some(self, output: asyncio.StreamReader) -> bytes:
        """Adds and returns the next bytes of the output, or none at its end."""
        data = await output.read(TAIL_BYTES)
        self.add(data)
        return data

    async def read_all(self, output: asyncio.StreamReader) -> None:
        """Reads the output to its end, since a child blocks on a full pipe."""
        while await self.read_some(output):
            pass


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

        An idle process could have answered, so the whole poll is added to `charged_s`. For a busy
        one, the poll is scaled by the share of a core that it actually got.
        """
        status, cpu_s, _ = await asyncio.to_thread(usage_of, self._pid)
        cores = 0.0 if self._cpu_s is None else (cpu_s - self._cpu_s) / seconds
        self._cpu_s = cpu_s
        is_busy = cores >= BUSY_CORES or status in WORKING
        share = min(max(cores, STARVED_SHARE), 1.0) if is_busy else 1.0
        is_stopped = status == psutil.STATUS_STOPPED and not is_busy
        self.total_s += seconds
        self.charged_s += share * seconds
        self.stopped_s = self.stopped_s + seconds if is_stopped else 0.0


async def stop_process(
    process: Process, grace_s: float, ask: Callable[[], None] | None = None
) -> None:
    """Asks a child to exit, kills it after `grace_s` or on cancellation, and waits for its end.

    `ask` replaces SIGTERM, for a child that exits when its input is closed.
    """
    try:
        with suppress(ProcessLookupError):  # It has exited already.
            (ask or process.terminate)()
        await exits_within(process, grace_s)
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


@contextmanager
def guarded_group() -> Iterator[int]:
    """Yields the id of a new process group, for the `process_group` of a child. Raises OSError.

    The group is killed after the block, or once this process has died in any way. For that, its
    leader is a shell that waits for the end of a pipe from this process.
    """
    command = ["/bin/sh", "-c", "read _; kill -9 0"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, process_group=0) as guard:
        try:
            yield guard.pid
        finally:
            kill_group(guard.pid)  # A fork of this process may keep the pipe open.


def kill_group(leader: int) -> None:
    """Kills the process group that a child leads, unless it has ended."""
    with suppress(ProcessLookupError, PermissionError):  # macOS refuses for a zombie
        os.killpg(leader, signal.SIGKILL)


async def exits_within(process: Process, timeout_s: float) -> bool:
    try:
        await asyncio.wait_for(process.wait(), timeout_s)
    except TimeoutError:
        return False
    return True


def process_tree(pid: int | None = None) -> list[psutil.Process]:
    """Returns a process, by default this one, and its descendants. It is empty after its end."""
    with suppress(psutil.Error):
        leader = psutil.Process(pid)
        return [leader, *leader.children(recursive=True)]
    return []


def usage_of(pid: int) -> Usage:
    """Returns the state of a process, and the CPU time and disk traffic of its tree.

    This blocks.
    """
    status, cpu_s, disk_bytes = Usage()
    with suppress(OSError):  # No file can be opened.
        for process in process_tree(pid):
            with suppress(psutil.Error):  # The process has just ended.
                status = _status_of(process) if process.pid == pid else status
                # This includes the time of ended children, such as compilers.
                cpu_s += sum(process.cpu_times()[:4])
                if hasattr(process, "io_counters"):  # macOS has none
                    counters = process.io_counters()
                    disk_bytes += counters.read_bytes + counters.write_bytes
    return Usage(status, cpu_s, disk_bytes)


def _status_of(process: psutil.Process) -> str:
    """Returns a process's status, in which "running" means that it has a core or waits for one.

    Only Linux tells that. On macOS, psutil also reports a sleeping process as running.
    """
    status = process.status()
    if status == psutil.STATUS_RUNNING and not psutil.LINUX:
        return psutil.STATUS_SLEEPING
    return status
