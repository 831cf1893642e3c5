"""Starts a `p2pdiloco` command from an event loop, and supervises it, as the demo does.

The command is a child like any other, so it is forked from the forkserver if possible, and Ctrl-C
does not reach it. It runs `cli.child`, and reads its arguments, environment and network namespace
from a file.

`run_command` runs a command that ends by itself, and is killed if this process dies. A
`ChildCommand` is a peer, which must leave in good order instead. A socket connects it to its
supervisor. That closes however the supervisor ends, and so tells the peer to leave. A supervisor
without an event loop uses `command.SupervisedCommand`.
"""

import asyncio
import json
import os
import socket
import sys
from asyncio.subprocess import Process
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Self

from p2pdiloco_bootstrap.children import stop_process
from p2pdiloco_daemon.system.processes.child import start_module
from p2pdiloco_daemon.system.processes.command import (
    EVENTS_FLAG,
    LINE_BYTES_MAX,
    CommandOutput,
    environment_with,
)
from p2pdiloco_daemon.system.processes.forkserver import ForkedProcess, Forkserver
from p2pdiloco_daemon.system.processes.parent_death import unbind
from p2pdiloco_daemon.system.processes.shared_memory import open_memory_file

LEAVE_S = 10.0
"""The time that a peer has to exit, after a signal or after its supervisor's end."""
DRAIN_S = 0.1
"""The longest wait for the end of the output, which the command's children may hold open."""

_MODULE = "p2pdiloco_daemon.cli.child"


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
        """Starts `p2pdiloco ARGUMENTS` as a supervised command. Raises OSError.

        `invite` is for a `join`, and stays off its command line.

        `output` gets the command's stdout and its events, and `log_fd` its stderr. If only one of
        them is given, it gets both streams.
        """
        ours, theirs = socket.socketpair()
        with theirs:
            stderr_fd = theirs.fileno() if log_fd is None else log_fd
            try:
                process = await _start_command(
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
                # Unlike a closed socket, SIGTERM reaches a command that is still importing.
                await stop_process(self._process, LEAVE_S)
                await self.wait()
            finally:
                self._reading.cancel()
                await asyncio.wait((self._reading,))

    async def _read(self, output: CommandOutput | None) -> None:
        if output is None:
            return
        self._link.setblocking(False)
        while data := await asyncio.get_running_loop().sock_recv(self._link, LINE_BYTES_MAX):
            output.feed(data)
        output.feed_eof()


async def run_command(
    arguments: Sequence[str],
    forkserver: Forkserver | None,
    *,
    stdout_fd: int,
    stderr_fd: int,
    grace_s: float = 0.0,
) -> int:
    """Runs `p2pdiloco ARGUMENTS` to its end, and returns its exit code. Raises OSError.

    If this is cancelled, the command has `grace_s` to clean up before it is killed.
    """
    process = await _start_command(arguments, forkserver, stdout_fd=stdout_fd, stderr_fd=stderr_fd)
    try:
        return await process.wait()
    finally:
        await stop_process(process, grace_s)


async def _start_command(
    arguments: Sequence[str],
    forkserver: Forkserver | None,
    *,
    stdout_fd: int,
    stderr_fd: int,
    supervisor_fd: int | None = None,
    invite: str | None = None,
) -> Process | ForkedProcess:
    supervisor_fds = () if supervisor_fd is None else (supervisor_fd,)
    with (
        invocation_file(arguments, None, environment_with(invite)) as invocation,
        # The child closes this descriptor, which must therefore be none of its others.
        os.fdopen(os.dup(stdout_fd), "wb") as stdout,
    ):
        fds = (invocation.fileno(), stdout.fileno(), *supervisor_fds)
        return await start_module(arguments[0], _MODULE, fds, stderr_fd, forkserver, {})


def invocation_file(
    arguments: Sequence[str], network: Path | None, environment: Mapping[str, str]
) -> IO[str]:
    """Returns the file that `receive_invocation` reads. `network` is a namespace to enter, or
    None."""
    invocation = {
        "arguments": arguments,
        "environment": dict(environment),
        "network": str(network) if network else None,
    }
    file = open(open_memory_file(0), "w+")  # noqa: SIM115  # the caller closes it
    json.dump(invocation, file)
    file.seek(0)
    return file


def enter_network(namespace: Path) -> None:
    """Moves the calling thread into a network namespace, or raises OSError."""
    with namespace.open("rb") as handle:
        os.setns(handle, os.CLONE_NEWNET)


def receive_invocation(
    invocation_fd: int, output_fd: int, supervisor_fd: int | None = None
) -> list[str]:
    """Sets this process up as `invocation_file` describes, and returns the command's arguments."""
    if supervisor_fd is not None:
        unbind()  # The command shuts down cleanly when the supervisor's pipe closes.
    with open(invocation_fd) as file:
        invocation = json.load(file)
    os.dup2(output_fd, 1)
    os.close(output_fd)
    # A command that is forked from this one replaces the stream, which must not close its output.
    sys.stdout = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115  # until the process ends
    os.environ.clear()
    os.environ.update(invocation["environment"])
    if invocation["network"]:
        enter_network(Path(invocation["network"]))
    supervisor_flags = [] if supervisor_fd is None else ["--supervisor-fd", str(supervisor_fd)]
    return [*invocation["arguments"], *supervisor_flags]
