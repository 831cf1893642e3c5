"""Starts the demo's bootstrap peer and nodes as commands, forked where possible.

Each runs in its own session, so that Ctrl-C reaches only the supervisor. Each holds the read end of
the supervisor's pipe, and shuts down cleanly when that closes, even after a `kill -9`.
"""

import asyncio
import contextlib
import functools
import os
import signal
import socket
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.control_sockets import remove_leftovers
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE, SCORES_SOCKET
from p2pdiloco_daemon.system.processes.command import EVENTS_FLAG, Event, parse_line
from p2pdiloco_daemon.system.processes.forked_command import start_command
from p2pdiloco_daemon.system.processes.forkserver import ForkedProcess, Forkserver, reading

BOOTSTRAP_TIMEOUT_S = 600.0
"""The longest wait for the bootstrap peer's invite.

Importing torch, making the initial weights and starting a host take 10 s. From a cold disk, on a
machine with six busy processes per core, they take over two minutes.
"""

STOP_TIMEOUT_S = 10.0
"""The time that a node has to leave before it is killed."""


@dataclass(frozen=True, slots=True)
class NodeProcess:
    """A running or ended node of the demo, which is named after its directory."""

    directory: Path
    port: int
    """The port of its status page."""
    process: Process | ForkedProcess

    @property
    def name(self) -> str:
        return self.directory.name

    @property
    def end(self) -> str | None:
        """A description of the process's exit; None while it runs."""
        code = self.process.returncode
        if code is None:
            return None
        return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exited with {code}"


@dataclass(frozen=True, slots=True)
class Home:
    """Where the processes run and how they are reached. The default is this machine's loopback."""

    listen: str = "127.0.0.1"
    prefix: tuple[str, ...] = ()
    """A wrapper around each command, such as `nsenter`."""
    forkserver: Forkserver | None = None
    """A forkserver that has preloaded `COMMANDS`. Without one, commands are executed."""
    network: Path | None = None
    """The network namespace that a forked process enters."""


HERE = Home()


@contextlib.asynccontextmanager
async def bootstrap_peer(
    spec_file: Path, directory: Path, log: Path, home: Home = HERE
) -> AsyncIterator[str]:
    """Runs the bootstrap peer, and yields its invite. The demo evaluates the model itself."""
    where = ["--dir", str(directory), "--listen", home.listen, "--port", "0"]
    arguments = ["bootstrap", str(spec_file), *where, "--status-port", "0", "--no-evaluate"]
    ours, theirs = socket.socketpair()
    with theirs:
        output = await reading(ours)
        process = await _start([*arguments, EVENTS_FLAG], log, home, stdout=theirs)
    try:
        async with asyncio.timeout(BOOTSTRAP_TIMEOUT_S):
            invite = await _read_invite(output, process)
        async with asyncio.TaskGroup() as tasks:
            draining = tasks.create_task(_drain(output), name="drain bootstrap output")
            yield invite
            draining.cancel()
    except TimeoutError as error:
        raise UserError(
            f"the bootstrap peer gave no invite within {BOOTSTRAP_TIMEOUT_S:.0f} s, as when the "
            f"machine is busy with other programs; its output is in {log}"
        ) from error
    finally:
        await stop([process])


async def start_node(
    directory: Path, port: int, invite: str, home: Home = HERE, options: Sequence[str] = ()
) -> NodeProcess:
    """Starts one `p2pdiloco join`."""
    where = ["--dir", str(directory), "--port", str(port), "--listen", f"{home.listen}:0"]
    # Each node gets one thread, because they all share this machine.
    arguments = ["join", invite, *where, "--threads", "1", *options]
    process = await _start(arguments, directory.with_suffix(".log"), home)
    return NodeProcess(directory, port, process)


async def end(nodes: Sequence[NodeProcess]) -> None:
    """Stops the running nodes, and removes the sockets that killed ones left behind."""
    await stop([node.process for node in nodes])
    for node in nodes:
        remove_leftovers(node.directory / IDENTITY_FILE)
        remove_leftovers(node.directory / SCORES_SOCKET)


async def stop(processes: Sequence[Process | ForkedProcess]) -> None:
    """Terminates the processes, and kills those that still run after STOP_TIMEOUT_S."""
    running = [process for process in processes if process.returncode is None]
    for process in running:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
    try:
        async with asyncio.timeout(STOP_TIMEOUT_S):
            for process in running:
                await process.wait()
    except TimeoutError:
        for process in running:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        for process in running:
            await process.wait()


@functools.cache
def supervisor_pipe() -> int:
    """Returns the read end of a pipe that only this process keeps open, and never writes to."""
    reading, _ = os.pipe()
    return reading


async def _start(
    arguments: Sequence[str], log: Path, home: Home, stdout: socket.socket | None = None
) -> Process | ForkedProcess:
    """Starts `p2pdiloco ARGUMENTS`. Its stderr goes to the log, and by default its stdout too."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("ab") as stderr:
        return await start_command(
            arguments,
            home.forkserver,
            stdout_fd=(stdout or stderr).fileno(),
            stderr_fd=stderr.fileno(),
            supervisor_fd=supervisor_pipe(),
            network=home.network,
            prefix=home.prefix,
        )


async def _read_invite(output: asyncio.StreamReader, process: Process | ForkedProcess) -> str:
    async for line in output:
        match parse_line(line)[1]:
            case Event("invite", invite):
                return invite
            case Event("error", error):
                raise UserError(f"the bootstrap peer has ended: {error}")
    raise UserError(f"the bootstrap peer ended with {await process.wait()}; see its log")


async def _drain(stream: asyncio.StreamReader) -> None:
    """Discards output, because a full pipe would block its writer."""
    while await stream.read(65536):
        pass
