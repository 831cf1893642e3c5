"""Runs p2pd, hivemind's build of go-libp2p, which carries all our traffic.

We start it ourselves, because `hivemind.P2P.create` cannot do three things that we need:

- keep the control sockets in a directory of our choice,
- shield p2pd from the terminal's Ctrl-C until we have said goodbye,
- start while the bootstrap peers are down.
"""

import asyncio
import errno
import importlib.resources
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.children import OutputTail, Silence, guarded_group, stop_process

START_TIMEOUT_S = 20.0
"""The time limit of a start, which is fifty times the usual 0.4 s, for a busy or cold machine."""

STOP_TIMEOUT_S = 2.0
"""The time between SIGTERM and SIGKILL. p2pd has nothing that it would need to save."""

POLL_S = 2.0
"""The pause between two queries that show whether p2pd works. Each takes it a millisecond."""

ANSWER_S = 4.0
"""The time limit of such a query."""

HUNG_S = 60.0
"""p2pd counts as hung after this much silence; see `Silence` for the time that counts."""

STOPPED_S = 18.0
"""A p2pd that a signal has stopped is killed sooner, since no slow machine explains that."""


class DaemonEnded(ConnectionError):
    """p2pd has exited unexpectedly, or was killed because it hung."""


class NetworkDaemon:
    """A running p2pd."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._output = OutputTail("p2pd")
        self._silence = Silence(process.pid)
        self._has_hung = False

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_silent(self) -> bool:
        """Whether p2pd has left the last queries of `kill_when_hung` unanswered."""
        return self._silence.total_s > ANSWER_S

    async def kill_when_hung(self, query: Callable[[], Awaitable[object]]) -> None:
        """Polls p2pd until cancelled. If it hangs, it is killed, which `wait_ended` reports."""
        while self._silence.charged_s < HUNG_S and self._silence.stopped_s < STOPPED_S:
            await asyncio.sleep(POLL_S)
            await self._poll(query)
        self._has_hung = True
        with suppress(ProcessLookupError):
            self._process.kill()
        await asyncio.Event().wait()

    async def _poll(self, query: Callable[[], Awaitable[object]]) -> None:
        now = asyncio.get_running_loop().time
        asked_at = now()
        try:
            async with asyncio.timeout(ANSWER_S):
                await query()
        except TimeoutError:
            # A late timeout shows that this process did not run, and says nothing about p2pd.
            if now() < asked_at + ANSWER_S + POLL_S:
                await self._silence.add(POLL_S + ANSWER_S)
        except OSError as error:  # The socket of a hung p2pd refuses once its backlog is full.
            if not _lacks_descriptors(error):
                await self._silence.add(POLL_S)
        else:
            self._silence.reset()

    async def wait_ended(self) -> DaemonEnded:
        """Waits until the process has ended, and returns the reason as an exception to raise."""
        code = await self._process.wait()
        if self._has_hung:
            silent_s = self._silence.total_s
            return DaemonEnded(f"the network process p2pd hung for {silent_s:.0f} s and was killed")
        lines = self._output.lines
        last = f"; its last words: {lines[-1]}" if lines else ""
        return DaemonEnded(
            f"the network process p2pd (pid {self.pid}) ended with code {code}{last}"
        )

    async def _read_until_ready(self) -> None:
        """Reads the output until p2pd prints its peer id, and raises if it ends before that."""
        assert self._process.stdout
        while await self._output.read_some(self._process.stdout):
            if any(line.startswith("Peer ID:") for line in self._output.lines):
                return
        if await self._process.wait() < 0:  # A signal killed it, so its output explains nothing.
            raise await self.wait_ended()
        raise _start_failed(self._output.text)

    async def _drain(self) -> None:
        assert self._process.stdout
        await self._output.read_all(self._process.stdout)


@asynccontextmanager
async def running_p2pd(
    arguments: Sequence[str], one_thread: bool = False
) -> AsyncIterator[NetworkDaemon]:
    """Runs p2pd for the duration of the block, and never beyond the life of this process.

    Raises UserError if it cannot start, and `DaemonEnded` if it is killed while starting.
    """
    resource = importlib.resources.files("hivemind.hivemind_cli") / "p2pd"
    with importlib.resources.as_file(resource) as binary, guarded_group() as group:
        process = await _spawn(binary, arguments, one_thread, group)
        daemon = NetworkDaemon(process)
        drain: asyncio.Task[None] | None = None
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                await daemon._read_until_ready()
            drain = asyncio.create_task(daemon._drain(), name="p2pd output")
            yield daemon
        except TimeoutError as error:
            if drain is not None:  # The timeout came from the caller's block, not from the start.
                raise
            raise UserError(
                f"the network process p2pd did not start in {START_TIMEOUT_S:.0f} s; "
                "is this machine out of memory or its disk stuck? Then try again"
            ) from error
        finally:
            await stop_process(process, STOP_TIMEOUT_S)
            if drain is not None:
                await drain


async def _spawn(
    binary: Path, arguments: Sequence[str], one_thread: bool, group: int
) -> asyncio.subprocess.Process:
    environment = os.environ | {"GOLOG_LOG_LEVEL": "error"}
    if one_thread:
        environment["GOMAXPROCS"] = "1"
    try:
        return await asyncio.create_subprocess_exec(
            str(binary),
            *arguments,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env=environment,
            process_group=group,  # a Ctrl-C in the terminal is for us; we stop p2pd last
        )
    except OSError as error:
        raise UserError(
            f"cannot start the network process {binary}: {error.strerror}; "
            "reinstall hivemind for this machine (Linux or macOS; on Windows use WSL)"
        ) from error


def _lacks_descriptors(error: OSError) -> bool:
    """Whether a query has failed because this process could not open a socket."""
    cause = error.__cause__
    return isinstance(cause, OSError) and cause.errno in (errno.EMFILE, errno.ENFILE)


def _start_failed(output: str) -> UserError:
    """Returns the error that explains a failed start, from p2pd's output."""
    taken = re.search(r"listen (?:tcp|udp)\S* (\S+): bind: address already in use", output)
    if taken:
        return UserError(
            f"{taken[1]} is in use by another program (perhaps another node); "
            "stop that one or choose another port"
        )
    denied = re.search(r"listen \S+ (\S+): bind: (.+)", output)
    if denied:
        return UserError(
            f"cannot listen on {denied[1]}: {denied[2]}; choose another address or port"
        )
    return UserError(
        f"the network process p2pd did not start: {output[-500:] or 'it said nothing'}; "
        "check the addresses in the configuration"
    )
