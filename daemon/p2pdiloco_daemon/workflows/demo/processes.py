"""Starts the demo's bootstrap peer and nodes as commands, forked where possible."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import remove_leftovers
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE, SCORES_SOCKET
from p2pdiloco_daemon.storage.page_file import Page, note_page
from p2pdiloco_daemon.system.processes.child_command import ChildCommand
from p2pdiloco_daemon.system.processes.command import CommandOutput, Event
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.waiting import first_of

BOOTSTRAP_TIMEOUT_S = 600.0
"""The longest wait for the bootstrap peer's invite.

Importing torch, making the initial weights and starting a host take 10 s. From a cold disk, on a
machine with six busy processes per core, they take over two minutes.
"""


@dataclass(frozen=True, slots=True)
class NodeProcess:
    """A running or ended node of the demo, which is named after its directory."""

    directory: Path
    page: Page
    process: ChildCommand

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
    is_serving = asyncio.Event()

    def on_event(event: Event) -> None:
        if event.kind == "invite":
            is_serving.set()

    output = CommandOutput(lambda _line: None, on_event)
    peer = await _start(arguments, log, home, output=output)
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(BOOTSTRAP_TIMEOUT_S):
                await first_of(is_serving.wait(), peer.wait())
        if output.invite is None:
            raise UserError(_why_no_invite(peer, output, log))
        yield output.invite
    finally:
        await peer.stop()


async def start_node(
    directory: Path, port: int, invite: str, home: Home = HERE, options: Sequence[str] = ()
) -> NodeProcess:
    where = ["--dir", str(directory), "--port", str(port), "--listen", f"{home.listen}:0"]
    # Each node gets one thread, because they all share this machine.
    arguments = ["join", *where, "--threads", "1", *options]
    page = await asyncio.to_thread(_prepare_page, directory, port)
    process = await _start(arguments, directory.with_suffix(".log"), home, invite=invite)
    return NodeProcess(directory, page, process)


async def end(nodes: Sequence[NodeProcess]) -> None:
    """Stops the running nodes, and removes the sockets that killed ones left behind."""
    async with asyncio.TaskGroup() as tasks:
        for node in nodes:
            tasks.create_task(node.process.stop(), name=f"stop {node.name}")
    for node in nodes:
        remove_leftovers(node.directory / IDENTITY_FILE)
        remove_leftovers(node.directory / SCORES_SOCKET)


def _prepare_page(directory: Path, port: int) -> Page:
    """Gives a node its token before it starts, so that its address can be printed at once."""
    with lock_directory(directory):
        return note_page(directory, port)


async def _start(
    arguments: Sequence[str],
    log: Path,
    home: Home,
    *,
    invite: str | None = None,
    output: CommandOutput | None = None,
) -> ChildCommand:
    """Starts `p2pdiloco ARGUMENTS`. Its stderr goes to the log, and by default its stdout too."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("ab") as file:
        return await ChildCommand.start(
            arguments,
            home.forkserver,
            invite=invite,
            output=output,
            log_fd=file.fileno(),
            network=home.network,
            prefix=home.prefix,
        )


def _why_no_invite(peer: ChildCommand, output: CommandOutput, log: Path) -> str:
    if output.error:
        return f"the bootstrap peer has ended: {output.error}"
    if peer.returncode is not None:
        return f"the bootstrap peer ended with {peer.returncode}; see its log"
    return (
        f"the bootstrap peer gave no invite within {BOOTSTRAP_TIMEOUT_S:.0f} s, as when the "
        f"machine is busy with other programs; its output is in {log}"
    )
