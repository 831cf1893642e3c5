"""Forks and watches the processes of a learner's ranks other than rank 0.

They share the learner's process group, and the kernel kills them when the learner ends. If any rank
fails, the learner exits at once with one line that names the rank, and the daemon restarts all
ranks.
"""

import faulthandler
import os
import re
import select
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

import psutil
from setproctitle import setproctitle

from p2pdiloco.errors import NotFiniteError, P2PDilocoError, one_line
from p2pdiloco_bootstrap.children import TAIL_BYTES, OutputTail
from p2pdiloco_daemon.system.imports import import_failure
from p2pdiloco_daemon.system.processes.diagnostics import OUT_OF_MEMORY_CODE, enable_stack_dumps
from p2pdiloco_daemon.system.processes.forkserver import run_and_exit
from p2pdiloco_daemon.system.processes.parent_death import bind_to

OVERFLOW_CODE = 76
"""The exit code of a learner whose model overflows fp16, and must be loaded in another type."""

POLL_S = 1.0
STOPPED_POLLS_MAX = 30
"""The learner exits once a rank has been found stopped in this many polls in a row. We count polls,
not seconds, so that a suspended machine does not trigger it."""

CAUSE_S = 1.0
"""The time that a failed rank 0 waits to see whether another rank's exit was the cause."""

_TIMED_OUT = re.compile("timed out|timeout", re.IGNORECASE)


@dataclass
class _Rank:
    """The process of one other rank, as rank 0 sees it."""

    name: str
    pid: int
    stderr_fd: int
    stderr_tail: OutputTail
    num_stopped_polls: int = 0

    def read(self) -> str:
        """Returns what the rank has written to stderr since the last call, or "" if it ended."""
        data = os.read(self.stderr_fd, TAIL_BYTES)
        self.stderr_tail.add(data)
        return data.decode(errors="replace")

    def last_stderr_line(self) -> str:
        lines = self.stderr_tail.lines
        return lines[-1] if lines else "it said nothing"

    def position(self) -> str:
        """Returns the Python line that the rank is executing, from `faulthandler`."""
        os.kill(self.pid, signal.SIGUSR1)
        dump = ""
        while select.select([self.stderr_fd], [], [], CAUSE_S)[0]:
            more = self.read()
            if not more:
                break
            dump += more
            found = re.search(r'first\):\s+(File ".*)\n', dump)
            if found:
                return f"{self.name} is at {found[1]}"
        return f"{self.name} does not respond"


@contextmanager
def running_ranks(devices: Sequence[str], run: Callable[[int], None]) -> Iterator[None]:
    """Runs `run(rank)` in a new process for each other rank, while the block runs as rank 0.

    Enter it in the main thread, before torch has started threads or touched a GPU. An exception in
    the block ends the process.
    """
    names = [f"rank {rank} ({device})" for rank, device in enumerate(devices)]
    others = [_fork(names[rank], partial(run, rank)) for rank in range(1, len(names))]
    watch = _Watch(others)
    watch.start()
    try:
        yield
    except Exception as error:
        watch.join(CAUSE_S)
        watch.fail(f"{names[0]} failed: {_describe_error(error)}", _exit_code(error))
    finally:
        watch.finish()


class _Watch(threading.Thread):
    """Watches the ranks from a thread, because the main thread may be blocked on a failed rank."""

    def __init__(self, ranks: list[_Rank]) -> None:
        super().__init__(name="ranks", daemon=True)
        self._ranks = ranks
        self._ending = threading.Lock()
        """The thread that decides how the learner ends acquires this, and never releases it."""

    def run(self) -> None:
        while True:
            fds = [rank.stderr_fd for rank in self._ranks]
            readable = select.select(fds, [], [], POLL_S)[0]
            with self._ending:
                for rank in self._ranks:
                    if not readable:
                        self._check_stopped(rank)
                    elif rank.stderr_fd in readable:
                        has_ended = not rank.read()
                        if has_ended:
                            self._report_end(rank)

    def fail(self, reason: str, code: int) -> NoReturn:
        """Ends the learner because rank 0 has failed."""
        self._ending.acquire()
        self._exit(reason, code)

    def finish(self) -> None:
        """Stops watching, and kills the other ranks."""
        self._ending.acquire()
        self._kill_all()

    def _check_stopped(self, rank: _Rank) -> None:
        """Ends the learner if this rank's process has been stopped for too long."""
        status = psutil.Process(rank.pid).status()
        is_stopped = status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
        rank.num_stopped_polls = rank.num_stopped_polls + 1 if is_stopped else 0
        if rank.num_stopped_polls >= STOPPED_POLLS_MAX:
            seconds = STOPPED_POLLS_MAX * POLL_S
            reason = f"{rank.name} has been stopped for {seconds:.0f} s: {rank.last_stderr_line()}"
            self._exit(reason, code=1)

    def _report_end(self, rank: _Rank) -> NoReturn:
        """Ends the learner because this rank has exited."""
        self._ranks.remove(rank)
        _, status = os.waitpid(rank.pid, 0)
        code = os.waitstatus_to_exitcode(status)
        how = f"was killed ({signal.strsignal(-code)})" if code < 0 else "failed"
        self._exit(f"{rank.name} {how}: {rank.last_stderr_line()}", code)

    def _exit(self, reason: str, code: int) -> NoReturn:
        """Prints the reason, kills the ranks and ends the learner.

        If a rank died of SIGKILL, the learner does too, so that the daemon can recognize an OOM
        kill.
        """
        if _TIMED_OUT.search(reason):
            reason = "; ".join([reason, *(rank.position() for rank in self._ranks)])
        with suppress(OSError):
            os.write(2, f"{reason}\n".encode(errors="replace"))
        for rank in self._ranks:
            os.kill(rank.pid, signal.SIGKILL)
        if code == -signal.SIGKILL:
            os.kill(os.getpid(), signal.SIGKILL)
        os._exit(max(1, code))

    def _kill_all(self) -> None:
        for rank in self._ranks:
            os.kill(rank.pid, signal.SIGKILL)
        for rank in self._ranks:
            os.waitpid(rank.pid, 0)


def _fork(name: str, run: Callable[[], None]) -> _Rank:
    """Forks a rank that calls `run`, with its stderr piped to this process."""
    parent = os.getpid()
    read_end, write_end = os.pipe()
    pid = os.fork()
    if pid == 0:
        # Stack dumps go straight to the daemon, because rank 0 may hang too.
        enable_stack_dumps(os.dup(2))
        os.dup2(write_end, 2)
        run_and_exit(partial(_run_rank, name, parent, run))
    os.close(write_end)
    return _Rank(name, pid, read_end, OutputTail(name))


def _run_rank(name: str, parent: int, run: Callable[[], None]) -> None:
    """Runs in the forked process: ties its life to the parent's, and calls `run`."""
    if bind_to(parent):
        faulthandler.register(signal.SIGUSR1, 2, all_threads=False)
        setproctitle(f"p2pdiloco learner {name}")
        try:
            run()
        except Exception as error:
            os.write(2, f"\n{_describe_error(error)}\n".encode(errors="replace"))
            sys.exit(_exit_code(error))


def _describe_error(error: Exception) -> str:
    """Describes an error in one line. An unexpected error also gets its type and place."""
    failure = import_failure(error)
    if failure:
        return str(failure)
    if isinstance(error, P2PDilocoError | MemoryError):
        return one_line(error)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {one_line(error)} ({frame.filename}:{frame.lineno})"


def _exit_code(error: Exception) -> int:
    if isinstance(error, NotFiniteError):
        return OVERFLOW_CODE
    return OUT_OF_MEMORY_CODE if isinstance(error, MemoryError) else 1
