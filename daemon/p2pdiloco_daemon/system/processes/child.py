"""Starts and stops a child process that has a control socket.

The child runs in its own session, so that Ctrl-C in the terminal reaches only the daemon. It is
killed together with its descendants. `supervisor.py` restarts a child that has died.
"""

import asyncio
import logging
import os
import re
import signal
import socket
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import psutil

from p2pdiloco_bootstrap.children import OutputTail, exits_within, kill_group, process_tree
from p2pdiloco_daemon.system.log_file import write_to_log_file
from p2pdiloco_daemon.system.processes.channel import pack
from p2pdiloco_daemon.system.processes.command import WHOLE_WARNING
from p2pdiloco_daemon.system.processes.diagnostics import (
    DUMP_BYTES_MAX,
    DUMP_SIGNAL,
    OUT_OF_MEMORY_CODE,
    Death,
    innermost_frames,
    tracebacks_in,
)
from p2pdiloco_daemon.system.processes.forkserver import ForkedProcess, Forkserver
from p2pdiloco_daemon.system.processes.parent_death import bound_command

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

STOP_TERMINATED_S = 0.8
"""The time that a process has to exit after SIGTERM, before it is killed."""

EXIT_S = 10.0
"""The time that a process has to exit after closing its socket. torch is slow to shut down."""

REAP_PERIOD_S = 0.05
REAP_S = 3.0
"""The time that the killed processes of a child's session have to give back their memory."""

DUMP_S = 0.5
"""The time that a hung process has to write its stacks."""
DUMPS_MAX = 16
"""The most processes of one child's tree that are asked for their stacks."""

_ABORTED_FOR_MEMORY = re.compile("out of memory|std::bad_alloc", re.IGNORECASE)
"""What a driver or C++ prints before it aborts for lack of memory."""
_EXITED_FOR_MEMORY = re.compile("libgomp: Out of memory")
"""What OpenMP prints in that case. It does not abort, but exits with code 1."""


logger = logging.getLogger(__name__)


@dataclass(slots=True, kw_only=True)
class Connection[C: DataclassInstance]:
    """The daemon's end of a control socket."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    is_ready: bool = False
    installing: set[int] = field(default_factory=set)
    """The fragments that the daemon has put into shared memory, and a learner has yet to read."""

    @property
    def num_unsent(self) -> int:
        """The bytes of commands in the socket's write buffer."""
        return self.writer.transport.get_write_buffer_size()

    def send(self, command: C) -> None:
        if not self.writer.is_closing():
            self.writer.write(pack(command))


@dataclass(slots=True)
class Child[C: DataclassInstance](Connection[C]):
    """A process, the connection to it, and the tail of its stderr."""

    name: str
    """The subject of log messages, such as "the learner process"."""
    process: asyncio.subprocess.Process | ForkedProcess
    stderr: asyncio.StreamReader | None = None
    """None if the process writes to our own stderr."""
    was_killed_here: bool = False
    """Whether the daemon has killed the process, because it closed its socket but did not exit."""
    stderr_tail: OutputTail = field(init=False)
    _dump: bytes | None = None
    """What the process has written to stderr since it was asked for its stacks."""

    def __post_init__(self) -> None:
        self.stderr_tail = OutputTail(self.name)

    async def read_stderr(self) -> None:
        """Logs the process's stderr until it closes, and keeps its end."""
        while self.stderr and (data := await self.stderr_tail.read_some(self.stderr)):
            if self._dump is not None:
                self._dump = (self._dump + data)[:DUMP_BYTES_MAX]

    async def log_stacks(self, headline: str) -> None:
        """Logs the stacks of the process and its descendants.

        The caller must kill it afterwards.
        """
        self._dump = b""
        for process in (await asyncio.to_thread(process_tree, self.process.pid))[:DUMPS_MAX]:
            with suppress(psutil.Error):
                process.send_signal(DUMP_SIGNAL)
                process.resume()
                await asyncio.sleep(DUMP_S)
        stacks = innermost_frames(self._dump.decode(errors="replace")) or "It gave no stack."
        logger.warning("%s\n%s", headline, stacks, extra={WHOLE_WARNING: True})

    def log_tracebacks(self) -> None:
        """Writes the tracebacks of an ended process to the log file, but not to the terminal."""
        tracebacks = tracebacks_in(self.stderr_tail.text)
        if tracebacks:
            write_to_log_file(f"{self.name} wrote before it ended:\n{tracebacks}")

    def death(self) -> Death:
        """Describes how the process ended, with the last lines of its stderr."""
        return self._death_by(self.process.returncode)

    def _death_by(self, code: int | None) -> Death:
        if code is not None and code < 0:
            how = f"killed by {_signal_name(-code)}"
            if self.was_killed_here:
                how += f" by its node, which it had left {EXIT_S:.0f} s before"
            elif -code == signal.SIGKILL:
                how += " (out of memory?)"
        else:
            how = f"exit code {code}"
        lines = self.stderr_tail.lines[-5:]
        may_lack_memory = self._may_lack_memory(code, lines)
        return Death(how, self.name, tuple(lines), may_lack_memory)

    def _may_lack_memory(self, code: int | None, last_lines: Sequence[str]) -> bool:
        """Returns whether the process may have ended for lack of memory.

        The exit code usually decides. Native code that ends the process itself does not exit with
        `OUT_OF_MEMORY_CODE`, so its message is looked for on stderr.
        """
        if code == -signal.SIGKILL:
            return not self.was_killed_here
        if code == -signal.SIGABRT:
            return any(_ABORTED_FOR_MEMORY.search(line) for line in last_lines)
        return code == OUT_OF_MEMORY_CODE or any(map(_EXITED_FOR_MEMORY.match, last_lines))

    async def ends_within(self, timeout_s: float) -> bool:
        return await exits_within(self.process, timeout_s)

    async def end(self, asked_s: float) -> None:
        """Gives the process `asked_s` to exit, then terminates it, then kills its group.

        Unlike `stop_process`, it does not wait after that, as a GPU's driver may hold the process.
        """
        if not await self.ends_within(asked_s):
            with suppress(ProcessLookupError):
                self.process.terminate()
            if not await self.ends_within(STOP_TERMINATED_S):
                self.kill()

    async def close(self) -> bool:
        """Kills the group, and waits until its memory is free. Returns False if it stays."""
        self.kill()
        self.writer.close()
        has_ended = await self.ends_within(EXIT_S)
        if has_ended:
            await self._reap()
        return has_ended

    def kill(self) -> None:
        """Kills the whole process group."""
        kill_group(self.process.pid)

    async def _reap(self) -> None:
        """Reaps what we have adopted from a dead child, such as ranks or an owner's code."""
        with suppress(OSError):  # A process is stuck in a driver, or no file can be opened.
            async with asyncio.timeout(REAP_S):
                while await asyncio.to_thread(_reap_session, self.process.pid):  # noqa: ASYNC110
                    await asyncio.sleep(REAP_PERIOD_S)


def _reap_session(leader: int) -> bool:
    """Reaps our ended children in that session. Returns whether it had any child of ours.

    Even the last of them may have left us further children. This blocks.
    """
    has_found = False
    for child in psutil.Process().children():
        with suppress(ProcessLookupError, ChildProcessError):  # It has just been reaped.
            if os.getsid(child.pid) == leader:
                has_found = True
                os.waitpid(child.pid, os.WNOHANG)
    return has_found


def _signal_name(number: int) -> str:
    """Returns a signal's name, or its number if it is a real-time signal without a name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


async def start_child[C: DataclassInstance](
    name: str,
    module: str,
    threads: int,
    data_fd: int,
    forkserver: Forkserver | None,
    shares_stderr: bool = False,
    more_fds: Sequence[int] = (),
) -> Child[C]:
    """Starts `python -m MODULE CONTROL_FD DATA_FD MORE_FDS` as `start_module` does."""
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_unix_connection(sock=ours)
    try:
        with theirs, ExitStack() as stack:
            stderr = None
            stderr_fd = 2
            if not shares_stderr:
                stderr, stderr_end = await output_channel()
                stderr_fd = stack.enter_context(stderr_end).fileno()
            fds = (theirs.fileno(), data_fd, *more_fds)
            variables = {"OMP_NUM_THREADS": str(threads), "GOMP_SPINCOUNT": "0"}
            process = await start_module(name, module, fds, stderr_fd, forkserver, variables)
            return Child(name, process, stderr, reader=reader, writer=writer)
    except BaseException:
        writer.close()
        raise


async def start_module(
    name: str,
    module: str,
    fds: Sequence[int],
    stderr_fd: int,
    forkserver: Forkserver | None,
    variables: Mapping[str, str],
) -> asyncio.subprocess.Process | ForkedProcess:
    """Starts `python -m MODULE FDS...` in its own session, as a child that dies with this process.

    The child is forked from the forkserver if possible. Otherwise it is executed, and imports its
    libraries under the further environment `variables`. Raises OSError.
    """
    if forkserver and not forkserver.is_retired:
        try:
            return await forkserver.fork(module, stderr_fd, fds)
        except OSError as error:
            logger.warning("%s is executed, since it cannot be forked: %s", name, error)
    return await asyncio.create_subprocess_exec(
        *bound_command(module, *map(str, fds)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=stderr_fd,
        pass_fds=fds,
        start_new_session=True,
        env={**os.environ, **variables},
    )


async def output_channel() -> tuple[asyncio.StreamReader, socket.socket]:
    """Returns a reader that closes at EOF, and the end to which a child writes."""
    ours, theirs = socket.socketpair()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, ours)
    return reader, theirs
