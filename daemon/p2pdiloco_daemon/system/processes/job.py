"""One piece of blocking work in a child process, which is killed when its caller is cancelled."""

import asyncio
import os
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from p2pdiloco.data.records import Progress
from p2pdiloco.errors import P2PDilocoError
from p2pdiloco_daemon.system.processes.channel import MessageReader, pack
from p2pdiloco_daemon.system.processes.child import EXIT_S, Child, start_child
from p2pdiloco_daemon.system.processes.forkserver import FORK_S, Forkserver

PROGRESS_EVERY_S = 0.2
TEXT_CHARACTERS_MAX = 4000
PACED_BYTES = 1 << 19
"""A paced job asks before it goes on from so many bytes. Their acknowledgements take at most half a
second of the lowest upload cap."""
_READ_BYTES = 1 << 16

OnNote = Callable[[str], None]


class JobFailed(Exception):
    """The job refused, died or fell silent; the message says which."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """`module` calls `serve_job` when it is run."""

    name: str
    module: str
    arguments: str
    first_answer_s: float
    """How long the work may take to report anything, once the process has done its imports."""
    silence_s: float
    """How long it may be silent after that."""
    forkserver: Forkserver | None = None
    pace: Callable[[int], Awaitable[None]] | None = None
    """This is told of the bytes that the work has got through, and the work waits for it."""


@dataclass(frozen=True, slots=True)
class _Start:
    """The job's arguments; the child answers with an empty one when it begins."""

    arguments: str
    is_paced: bool = False


@dataclass(frozen=True, slots=True)
class _Paced:
    """The child waits until the daemon has sent this back."""

    num_bytes: int


@dataclass(frozen=True, slots=True)
class _Progressed:
    done_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True)
class _Noted:
    text: str


@dataclass(frozen=True, slots=True)
class _Ended:
    error: str


async def run_job(job: Job, progress: Progress, on_note: OnNote = lambda text: None) -> None:
    """Returns when the work is done and its process is gone; JobFailed otherwise."""
    child = await _start(job)
    reading = asyncio.create_task(child.read_stderr(), name=job.name)
    try:
        child.send(_Start(job.arguments, is_paced=job.pace is not None))
        with suppress(ConnectionError):
            return await _listen(job, child, progress, on_note)
        await child.ends_within(EXIT_S)
    finally:
        child.kill()
        child.writer.close()
        await child.ends_within(EXIT_S)
        await asyncio.wait((reading,), timeout=EXIT_S)
    raise JobFailed(child.describe_exit())


def serve_job(work: Callable[[str, Progress, OnNote], None]) -> None:
    """The child's side: calls `work` with the job's arguments."""
    with socket.socket(fileno=int(sys.argv[1])) as control:
        daemon, error = _Daemon(control), ""
        try:
            work(daemon.start.arguments, daemon.progress, daemon.note)
        except P2PDilocoError as failure:
            error = _sendable(str(failure))
        daemon.wait_for_pace()
        control.sendall(pack(_Ended(error)))


class _Daemon:
    """The daemon, as the child sees it."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._messages = self._read()
        self._sent_at = -inf
        self._done_bytes: int | None = None
        self._unpaced_bytes = 0
        start = next(self._messages)
        assert isinstance(start, _Start)
        self.start = start
        control.sendall(pack(_Start("")))

    def progress(self, done_bytes: int, total_bytes: int | None) -> None:
        if time.monotonic() >= self._sent_at + PROGRESS_EVERY_S:
            self._sent_at = time.monotonic()
            self._control.sendall(pack(_Progressed(int(done_bytes), int(total_bytes or 0))))
        if self._done_bytes is not None:  # the first report includes what was resumed
            self._unpaced_bytes += int(done_bytes - self._done_bytes)
        self._done_bytes = done_bytes
        if self._unpaced_bytes >= PACED_BYTES:
            self.wait_for_pace()

    def note(self, text: str) -> None:
        self._control.sendall(pack(_Noted(_sendable(text))))

    def wait_for_pace(self) -> None:
        if self.start.is_paced and self._unpaced_bytes > 0:
            self._control.sendall(pack(_Paced(self._unpaced_bytes)))
            next(self._messages)
        self._unpaced_bytes = 0

    def _read(self) -> Iterator[object]:
        reader: MessageReader[object] = MessageReader([_Start, _Paced])
        while piece := self._control.recv(_READ_BYTES):
            yield from reader.feed(piece)
        raise SystemExit("the daemon has gone")


async def _start(job: Job) -> Child[_Start | _Paced]:
    no_memory = os.open(os.devnull, os.O_RDONLY)
    try:
        return await start_child(job.name, job.module, 1, no_memory, job.forkserver)
    except OSError as error:
        raise JobFailed(f"{job.name} cannot be started: {error}") from error
    finally:
        os.close(no_memory)


async def _listen(
    job: Job, child: Child[_Start | _Paced], progress: Progress, on_note: OnNote
) -> None:
    """ConnectionError if the process ends without a result."""
    reader: MessageReader[object] = MessageReader([_Start, _Paced, _Progressed, _Noted, _Ended])
    timeout_s = FORK_S
    while data := await _read(child, timeout_s):
        for message in reader.feed(data):
            timeout_s = job.first_answer_s if isinstance(message, _Start) else job.silence_s
            match message:
                case _Progressed(done_bytes, total_bytes):
                    progress(done_bytes, total_bytes or None)
                case _Paced(num_bytes) if job.pace:
                    await job.pace(num_bytes)
                    child.send(message)
                case _Noted(text):
                    on_note(text)
                case _Ended(""):
                    return
                case _Ended(error):
                    raise JobFailed(error)
    raise ConnectionError


async def _read(child: Child[_Start | _Paced], timeout_s: float) -> bytes:
    try:
        async with asyncio.timeout(timeout_s):
            return await child.reader.read(_READ_BYTES)
    except TimeoutError:
        raise JobFailed(f"{child.name} made no progress for {timeout_s:.0f} s") from None


def _sendable(text: str) -> str:
    """File names need not be valid Unicode."""
    return text[:TEXT_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
