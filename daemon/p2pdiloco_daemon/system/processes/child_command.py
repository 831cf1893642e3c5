"""Supervises a `p2pdiloco` command from an event loop, as the demo does.

The command runs in its own session, so that Ctrl-C reaches only the supervisor. A socket connects
the two. It closes however the supervisor ends, and that tells the command to leave.

A supervisor without an event loop uses `command.SupervisedCommand`.
"""

import asyncio
import socket
from asyncio.subprocess import Process
from collections.abc import Sequence
from contextlib import suppress
from typing import Self

from p2pdiloco_daemon.system.processes.command import EVENTS_FLAG, LINE_BYTES_MAX, CommandOutput
from p2pdiloco_daemon.system.processes.forked_command import start_command
from p2pdiloco_daemon.system.processes.forkserver import ForkedProcess, Forkserver

LEAVE_S = 10.0
"""The time that a peer has to exit, after a signal or after its supervisor's end."""
DRAIN_S = 0.1
"""The longest wait for the end of the output, which the command's children may hold open."""


class ChildCommand:
    """A command that `start` has started. `stop` must be called, also after it has exited."""

    def __init__(
        self, process: Process | ForkedProcess, link: socket.socket, output: CommandOutput | None
    ) -> None:
        self._process = process
        self._link = link
        self._reading = asyncio.create_task(self._read(output), name="output of a command")

    @classmethod
    async def start(
        cls,
        arguments: Sequence[str],
        forkserver: Forkserver | None,
        *,
        invite: str | None = None,
        output: CommandOutput | None = None,
        log_fd: int | None = None,
    ) -> Self:
        """Starts `p2pdiloco ARGUMENTS` as `start_command` does. Raises OSError.

        `output` gets the command's stdout and its events, and `log_fd` its stderr. If only one of
        them is given, it gets both streams.
        """
        ours, theirs = socket.socketpair()
        with theirs:
            stderr_fd = theirs.fileno() if log_fd is None else log_fd
            try:
                process = await start_command(
                    [*arguments, EVENTS_FLAG] if output else arguments,
                    forkserver,
                    stdout_fd=theirs.fileno() if output else stderr_fd,
                    stderr_fd=stderr_fd,
                    supervisor_fd=theirs.fileno(),
                    invite=invite,
                )
            except BaseException:
                ours.close()
                raise
        return cls(process, ours, output)

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.returncode

    async def wait(self) -> int:
        """Waits until the command has exited and its output is read, and returns its exit code."""
        code = await self._process.wait()
        await asyncio.wait((self._reading,), timeout=DRAIN_S)
        return code

    async def stop(self) -> None:
        """Asks the command to leave. It is killed after `LEAVE_S`, or if this is cancelled."""
        with self._link:
            try:
                await self._end_process()
                await self.wait()
            finally:
                self._reading.cancel()
                await asyncio.wait((self._reading,))

    async def _end_process(self) -> None:
        try:
            with suppress(ProcessLookupError, TimeoutError):
                # Unlike a closed socket, this reaches a command that is still importing.
                self._process.terminate()
                async with asyncio.timeout(LEAVE_S):
                    await self._process.wait()
        finally:
            with suppress(ProcessLookupError):
                self._process.kill()

    async def _read(self, output: CommandOutput | None) -> None:
        if output is None:
            return
        self._link.setblocking(False)
        while data := await asyncio.get_running_loop().sock_recv(self._link, LINE_BYTES_MAX):
            output.feed(data)
        output.feed_eof()
