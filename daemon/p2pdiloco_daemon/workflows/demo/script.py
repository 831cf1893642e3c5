"""Types the commands of a demo, as an owner and her friends would.

    p2pdiloco train run.toml --no-train --invite node-1 node-2 ...
    p2pdiloco join INVITE                    once for each node
    p2pdiloco amend --end-tokens MERGED      at Ctrl-C, or when the time is up
    p2pdiloco sample MODEL

The owner does not train, so that any node may be killed. An amendment ends the run, and not
`finish`, because a second demo can take it back. The user's own files in the demo's directory are
never replaced.
"""

import asyncio
import shlex
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile

import aiohttp

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import remove_leftovers
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.layout import is_in_use
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE
from p2pdiloco_daemon.storage.ownership import claim_directory, is_ours, require_absent
from p2pdiloco_daemon.storage.page_file import note_page, running_page
from p2pdiloco_daemon.system.processes.child_command import ChildCommand, run_command
from p2pdiloco_daemon.system.processes.command import CommandOutput, Event
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.signals import calling_on_signals
from p2pdiloco_daemon.system.terminal import say
from p2pdiloco_daemon.workflows.demo import orders, reading
from p2pdiloco_daemon.workflows.demo.options import DemoOptions
from p2pdiloco_daemon.workflows.demo.outcome import Node, outcome_of, progress_line
from p2pdiloco_daemon.workflows.demo.sample_data import SAMPLE_QUESTION

LINE_PERIOD_S = 5.0
"""The time between two lines of progress."""
POLL_S = 0.5
NODES_FINISH_S = 60.0
"""How long after the export the nodes may take to finish too, even on a busy machine."""

_TIMEOUT = aiohttp.ClientTimeout(total=2)
"""A page answers from memory, so this is ample. A slower peer is shown with its last status."""

SPEC_FILE = "run.toml"
OWNER = "bootstrap"
"""The name of the owner's directory and log."""
EXPORT = "run-model"
"""The folder to which `train` exports. Its files then move to the checkpoint."""

_OPTIONAL_FILES = (
    *("chat_template.jinja", "generation_config.json", "tokenizer.json", "tokenizer_config.json"),
    "preprocessor_config.json",
)
"""Files that only some checkpoints have. Leftovers would change the meaning of a new one."""


def claim_demo_directory(directory: Path, num_nodes_max: int) -> None:
    """Marks the directory as a demo's, unless a demo has already run in it.

    Raises UserError if a file of the user has the name of a log or of the checkpoint.
    """
    log = directory / f"{OWNER}.log"
    if is_ours(directory / OWNER) and log.exists():
        return
    logs = [f"node-{index + 1}.log" for index in range(num_nodes_max)]
    require_absent(directory, ["checkpoint", log.name, *logs])
    claim_directory(directory / OWNER)
    log.touch()


async def run_demo(
    options: DemoOptions, directory: Path, checkpoint: Path, forkserver: Forkserver | None
) -> JsonObject:
    """Runs the demo, and returns its outcome. Raises UserError if a command fails.

    `directory` has the run's file, and gets the peers' directories and logs. The exported model
    goes to `checkpoint`, where it replaces an earlier one.

    Once the nodes run, a first stop signal ends the run. Any other signal cancels the demo.
    """
    demo = _Demo(options, directory, forkserver)
    with calling_on_signals(demo.on_signal):
        _say("starting the run ...")
        await demo.take_back_end()
        async with AsyncExitStack() as commands:
            await demo.start(commands)
            await demo.watch()
            await demo.end()
        await asyncio.to_thread(move_checkpoint, directory / EXPORT, checkpoint)
        return outcome_of(demo.owner.status, demo.nodes) | await demo.try_model(checkpoint)


class _Demo:
    """The commands of one demo, and the newest status of each."""

    def __init__(
        self, options: DemoOptions, directory: Path, forkserver: Forkserver | None
    ) -> None:
        self.owner = Node(OWNER)
        self.nodes = [Node(f"node-{index + 1}") for index in range(options.nodes)]
        self._options = options
        self._directory = directory
        self._forkserver = forkserver
        self._owners_directory = directory / OWNER
        self._commands: dict[str, ChildCommand] = {}
        self._invites: list[str] = []
        self._output = CommandOutput(lambda _line: None, self._on_event)
        self._task = asyncio.current_task()
        self._is_training = False

    def on_signal(self) -> None:
        if self._is_training:
            self._is_training = False
        elif self._task and not self._task.cancelling():
            self._task.cancel()

    async def take_back_end(self) -> None:
        """Lets the run go on, if an earlier demo has ended it."""
        signed = await asyncio.to_thread(read_signed_spec, self._owners_directory)
        if signed and not signed.is_outdated:
            await self._run("amend", "--no-end", f"--dir={self._owners_directory}")

    async def start(self, commands: AsyncExitStack) -> None:
        """Starts `train`, and then a `join` with each of its invites."""
        options = self._options
        train = [
            *("train", str(self._directory / SPEC_FILE), "--no-train", "--stay"),
            *(f"--dir={self._owners_directory}", f"--out={self._directory / EXPORT}"),
            *("--listen=127.0.0.1", "--no-upnp", "--port=0", "--status-port=0"),
            *("--invite", *(node.name for node in self.nodes)),
        ]
        await commands.enter_async_context(self._running(OWNER, train, output=self._output))
        while not (len(self._invites) >= len(self.nodes) and self.owner.has_model):
            await self._refresh()
        spec = await self._spec()
        # The user is the run's owner, and so agrees to its code.
        consent = [f"--allow-code={spec.code_digest}"] if spec.task_code else []
        for index, node in enumerate(self.nodes):
            directory = self._directory / node.name
            port = options.port + index
            # Each node gets one thread, because they all share this machine.
            join = [
                *("join", f"--dir={directory}", f"--port={port}", "--stay", "--threads=1"),
                *("--listen=127.0.0.1:0", "--no-upnp", f"--device={options.device}", *consent),
            ]
            url = await asyncio.to_thread(_page_url, directory, port)
            commands.push_async_callback(asyncio.to_thread, _remove_stale_sockets, directory)
            running = self._running(node.name, join, invite=self._invites[index])
            command = await commands.enter_async_context(running)
            _say(f"{node.name}: {url} (process {command.pid})")

    async def watch(self) -> None:
        """Shows the nodes until the time is up, a signal arrives, or the run has ended."""
        minutes = self._options.minutes
        end = f"ends after {minutes:g} min, or at Ctrl-C" if minutes else "Ctrl-C ends the demo"
        _say(end)
        self._is_training = True
        started_at = time.monotonic()
        next_line_s = 0.0
        while self._is_training and not self.owner.is_finished:
            await self._refresh()
            elapsed_s = time.monotonic() - started_at
            if minutes and elapsed_s >= 60 * minutes:
                break
            if elapsed_s >= next_line_s:
                _say(progress_line(elapsed_s, self.nodes))
                next_line_s = elapsed_s + LINE_PERIOD_S
        self._is_training = False

    async def end(self) -> None:
        """Ends the run, and waits until its model is exported and the nodes have finished."""
        _say("ending the run, and evaluating its model; Ctrl-C breaks that off ...")
        if not self.owner.is_finished:
            tokens = max(1, self.owner.status["completion"]["tokens_merged"])
            await self._run("amend", f"--end-tokens={tokens}", f"--dir={self._owners_directory}")
        while not self.owner.is_finished or self.owner.status["remaining"]:
            await self._refresh()
        with suppress(TimeoutError):
            async with asyncio.timeout(NODES_FINISH_S):
                while not all(node.end or node.is_finished for node in self.nodes):
                    await self._refresh()

    async def try_model(self, folder: Path) -> JsonObject:
        """Returns the checkpoint, the command that tries it, and what that prints for a prompt."""
        checkpoint = str(folder)
        prompt = _prompt(await self._spec())
        command = ["sample", checkpoint, *(("--prompt", prompt) if prompt else ("--image", "FILE"))]
        return {
            "checkpoint": checkpoint,
            "command": shlex.join(["p2pdiloco", *command]),
            "sample": await self._run(*command) if prompt else "",
        }

    async def _spec(self) -> RunSpec:
        signed = await asyncio.to_thread(read_signed_spec, self._owners_directory)
        assert signed, "the owner has the first model"
        return signed.spec

    def _on_event(self, event: Event) -> None:
        if event.kind == "invite":
            self._invites.append(event.text)

    async def _refresh(self) -> None:
        """Reads every peer's status after a moment. Raises UserError if the run cannot go on."""
        await asyncio.sleep(POLL_S)
        for peer in (self.owner, *self.nodes):
            command = self._commands.get(peer.name)
            peer.exit_code = command.returncode if command else None
            status = await _status_in(self._directory / peer.name)
            peer.status = status or peer.status  # A peer that has died keeps its last status.
        if self.owner.end:
            cause = self._output.error or f"see {self._log(OWNER)}"
            raise UserError(f"`train` has ended ({self.owner.end}): {cause}")
        if all(node.end for node in self.nodes):
            raise UserError(f"all nodes have ended; see {self._log(self.nodes[0].name)}")

    async def _run(self, *arguments: str) -> str:
        """Runs a command to its end, and returns its output. Raises UserError if it fails."""
        log_path = self._log(OWNER)
        with TemporaryFile("w+") as output, await asyncio.to_thread(log_path.open, "ab") as log:
            code = await run_command(
                arguments, self._forkserver, stdout_fd=output.fileno(), stderr_fd=log.fileno()
            )
            if code:
                raise UserError(f"`{arguments[0]}` has failed; see {log_path}")
            output.seek(0)
            return await asyncio.to_thread(output.read)

    @asynccontextmanager
    async def _running(
        self,
        name: str,
        arguments: Sequence[str],
        *,
        invite: str | None = None,
        output: CommandOutput | None = None,
    ) -> AsyncIterator[ChildCommand]:
        """Runs `p2pdiloco ARGUMENTS` during the block, with its stderr in the log of that name."""
        with await asyncio.to_thread(self._log(name).open, "ab") as log:
            command = await ChildCommand.start(
                arguments,
                self._forkserver,
                invite=invite,
                output=output,
                log_fd=log.fileno(),
            )
        self._commands[name] = command
        try:
            yield command
        finally:
            await command.stop()

    def _log(self, name: str) -> Path:
        return self._directory / f"{name}.log"


def move_checkpoint(export: Path, checkpoint: Path) -> None:
    """Replaces the checkpoint's files by those of an export. Unrelated files are kept."""
    checkpoint.mkdir(parents=True, exist_ok=True)
    for name in _OPTIONAL_FILES:
        (checkpoint / name).unlink(missing_ok=True)
    for path in list(export.iterdir()):
        path.replace(checkpoint / path.name)
    export.rmdir()


def _prompt(spec: RunSpec) -> str | None:
    """Returns what the trained model is asked, or None if it classifies images."""
    if spec.traits.classifies_images:
        return None
    if orders.is_orders(spec):
        return orders.SAMPLE_QUESTION
    if reading.is_reading(spec):
        return reading.SAMPLE_QUESTION
    return SAMPLE_QUESTION if spec.model.checkpoint else "In the beginning "


def _page_url(directory: Path, port: int) -> str:
    """Gives a node its token before it starts, so that its address can be printed at once."""
    with lock_directory(directory):
        return note_page(directory, port).url_with_token


async def _status_in(directory: Path) -> JsonObject | None:
    """Returns the status of the directory's peer, or None if it is starting, busy or dead."""
    page = await asyncio.to_thread(running_page, directory)
    if page is None:
        return None
    with suppress(aiohttp.ClientError, TimeoutError, ValueError):
        async with aiohttp.request("GET", f"{page.url}api/status", timeout=_TIMEOUT) as response:
            return await response.json() if response.ok else None
    return None


def _say(words: str) -> None:
    say(words, file=sys.stderr)  # stdout is reserved for the outcome.


def _remove_stale_sockets(directory: Path) -> None:
    """Removes the sockets of a node that was killed, which may be in /tmp. This blocks."""
    if not is_in_use(directory):  # The user may have started that node again.
        remove_leftovers(directory / IDENTITY_FILE)
