"""Starts a `p2pdiloco` command from an event loop, and supervises it, as the demo does.

If possible the command is forked from the forkserver, which saves it all of its imports. It then
runs `cli.forked`, and reads its arguments, environment and network namespace from a file.

The command runs in its own session, so that Ctrl-C reaches only the supervisor. A socket connects
the two. It closes however the supervisor ends, and that tells the command to leave. A supervisor
without an event loop uses `command.SupervisedCommand`.
"""

import asyncio
import json
import logging
import os
import socket
import sys
from asyncio.subprocess import Process
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Self

from p2pdiloco_bootstrap.children import stop_process
from p2pdiloco_daemon.system.processes.command import (
    EVENTS_FLAG,
    LINE_BYTES_MAX,
    CommandOutput,
    cli_command,
    environment_with,
)
from p2pdiloco_daemon.system.processes.forkserver import ForkedProcess, Forkserver
from p2pdiloco_daemon.system.processes.parent_death import unbind
from p2pdiloco_daemon.system.processes.shared_memory import open_memory_file

LEAVE_S = 10.0
"""The time that a peer has to exit, after a signal or after its supervisor's end."""
DRAIN_S = 0.1
"""The longest wait for the end of the output, which the command's children may hold open."""

_FORKED_MODULE = "p2pdiloco_daemon.cli.forked"


logger = logging.getLogger(__name__)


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


async def start_command(
    arguments: Sequence[str],
    forkserver: Forkserver | None,
    *,
    stdout_fd: int = 1,
    stderr_fd: int = 2,
    supervisor_fd: int | None = None,
    invite: str | None = None,
    network: Path | None = None,
    prefix: Sequence[str] = (),
) -> Process | ForkedProcess:
    """Runs `p2pdiloco ARGUMENTS` in its own session, which Ctrl-C does not reach. Raises OSError.

    With `supervisor_fd`, the command shuts down cleanly when the other end of that pipe closes. A
    forked command enters the namespace `network`. An executed one is instead wrapped in `prefix`,
    such as `nsenter`. `invite` is for a supervised `join`, and stays off its command line.
    """
    supervisor_fds = () if supervisor_fd is None else (supervisor_fd,)
    environment = environment_with(invite)
    if forkserver:
        try:
            with invocation_file(arguments, network, environment) as invocation:
                fds = (invocation.fileno(), stdout_fd, *supervisor_fds)
                return await forkserver.fork(_FORKED_MODULE, stderr_fd, fds)
        except OSError as error:
            logger.warning("%s is executed, since it cannot be forked: %s", arguments[0], error)
    return await asyncio.create_subprocess_exec(
        *prefix,
        *cli_command(*_supervised(arguments, supervisor_fd)),
        pass_fds=supervisor_fds,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=stdout_fd,
        stderr=stderr_fd,
        start_new_session=True,
        env={**environment, "PYTHONUNBUFFERED": "1"},
    )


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
    return _supervised(invocation["arguments"], supervisor_fd)


def _supervised(arguments: Sequence[str], supervisor_fd: int | None) -> list[str]:
    if supervisor_fd is None:
        return list(arguments)
    return [*arguments, "--supervisor-fd", str(supervisor_fd)]
