"""Calls a function in a child process, which takes one request and gives one reply.

The child frees its memory by exiting, and may crash or hang without harm to its caller. It is
killed when the call is cancelled or the caller dies. Both sides share a `ChildFunction`:

    reply = await call_in_child(FUNCTION, request)    # in the caller
    serve(FUNCTION, work)                             # in the `__main__` block of the module
"""

import asyncio
import json
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import IO, Any

from pydantic import TypeAdapter

from p2pdiloco.errors import LibraryError, P2PDilocoError, UserError
from p2pdiloco_daemon.system.imports import IMPORT_FAILED_CODE, import_failure
from p2pdiloco_daemon.system.processes.channel import READ_BYTES, MessageReader, pack
from p2pdiloco_daemon.system.processes.child import EXIT_S, Child, start_child
from p2pdiloco_daemon.system.processes.diagnostics import enable_stack_dumps
from p2pdiloco_daemon.system.processes.forkserver import FORK_S, Forkserver
from p2pdiloco_daemon.system.processes.watchdog import Hung, Watchdog

TEXT_CHARACTERS_MAX = 4000
"""The length to which `displayable` cuts a message."""


@dataclass(frozen=True, slots=True)
class ChildFunction[Request, Update, Reply]:
    """Describes a function that runs in a child: the module that serves it, and its types. pydantic
    must be able to convert each type to JSON and back."""

    module: str
    request: type[Request]
    progress: type[Update]
    """The type of a progress report, or NoneType if the function sends none."""
    reply: type[Reply]


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeouts:
    """The time limits of a call. Without any, only a watchdog or cancellation ends a hung child."""

    total_s: float | None = None
    first_progress_s: float | None = None
    """The time until the first progress report, counted from the end of the child's imports."""
    next_progress_s: float | None = None
    """The time between two progress reports."""


NO_TIMEOUTS = Timeouts()


class ChildFailed(P2PDilocoError):
    """The child could not be started, crashed, was killed or timed out."""

    def __init__(self, cause: str, exit_code: int | None = None, stderr_tail: str = "") -> None:
        super().__init__(cause)
        self.exit_code = exit_code
        self.stderr_tail = stderr_tail


class ChildHung(ChildFailed):
    """The watchdog has given up on the child."""


class _NoReply(Exception):
    """The child has closed its connection before it replied."""


@dataclass(frozen=True, slots=True)
class _Message:
    """A message between the caller and the child.

    The caller sends "request", and "continue" after each "progress". The child sends "ready", any
    number of "progress", and then "reply" or "error".
    """

    kind: str
    body: str = ""


async def call_in_child[Request, Update, Reply](
    function: ChildFunction[Request, Update, Reply],
    request: Request,
    timeouts: Timeouts = NO_TIMEOUTS,
    *,
    on_progress: Callable[[Update], Awaitable[None]] | None = None,
    forkserver: Forkserver | None = None,
    stdin: IO[bytes] | None = None,
    shares_stderr: bool = False,
    watchdog: Watchdog | None = None,
    keep: Callable[[Child[Any], Reply], bool] | None = None,
) -> Reply:
    """Calls `function` in a new child, and returns the reply once the child has ended.

    The child waits while `on_progress` runs. If there is a `watchdog`, `on_progress` should report
    the progress to it. A `forkserver` saves the child its imports. With `shares_stderr`, the child
    writes to our stderr. Raises UserError for any P2PDilocoError in the child, and ChildFailed for
    other failures. An error of `on_progress` is raised unchanged.

    If `keep` returns True for the reply, it has taken over the child, which is left running. Such a
    child must share our stderr.
    """
    child = await _start(function.module, forkserver, stdin, shares_stderr)
    reading = asyncio.create_task(child.read_stderr(), name=function.module)
    deadline = asyncio.timeout(timeouts.total_s)
    is_kept = False
    try:
        # A request may hold a run spec, whose meaning depends on which of its keys are set.
        child.send(_Message("request", _encode(function.request, request, exclude_unset=True)))
        with suppress(_NoReply):
            async with deadline:
                coming = _receive_reply(function, child, timeouts, on_progress)
                if watchdog:
                    coming = watchdog.unless_hung(coming, child.process.pid)
                reply = await coming
                is_kept = keep is not None and keep(child, reply)
                return reply
        # The child has left without a reply. It gets time to exit, so that its status is its own.
        await child.ends_within(EXIT_S)
    except Hung as hang:
        await child.log_stacks(f"the process of {child.name} hangs, and is killed: {hang}")
        raise ChildHung(f"its process hung: {hang}") from None
    except TimeoutError:
        if not deadline.expired():
            raise
        raise ChildFailed(f"no answer within {timeouts.total_s:.0f} s") from None
    finally:
        if not is_kept:
            await child.close()
        await asyncio.wait((reading,), timeout=EXIT_S)
    code = child.process.returncode
    stderr = child.stderr_tail.text
    if code == IMPORT_FAILED_CODE and stderr:
        sentence = stderr.splitlines()[-1]
        raise ChildFailed(sentence, code, stderr) from LibraryError(sentence)
    raise ChildFailed(_cause_of_exit(code, stderr), code, stderr)


def serve[Request, Update, Reply](
    function: ChildFunction[Request, Update, Reply],
    work: Callable[[Request, Callable[[Update], None]], Reply],
) -> None:
    """Answers one call in the child, with the result of `work(request, report_progress)`."""
    enable_stack_dumps()
    control_fd, stdin_fd = map(int, sys.argv[1:])
    os.dup2(stdin_fd, 0)
    with socket.socket(fileno=control_fd) as control:
        messages = _messages_from(control)

        def report_progress(update: Update) -> None:
            control.sendall(pack(_Message("progress", _encode(function.progress, update))))
            next(messages)  # This waits for the caller's "continue".

        request = _decode(function.request, next(messages).body)
        control.sendall(pack(_Message("ready")))
        try:
            last = _Message("reply", _encode(function.reply, work(request, report_progress)))
        except P2PDilocoError as error:
            # A failed import ends the process with `IMPORT_FAILED_CODE`, which the caller knows.
            if import_failure(error):
                raise
            last = _Message("error", displayable(str(error)))
        control.sendall(pack(last))


def displayable(text: str) -> str:
    """Shortens a message, and escapes the file names in it that are not valid Unicode."""
    return text[:TEXT_CHARACTERS_MAX].encode(errors="backslashreplace").decode()


async def _start(
    module: str, forkserver: Forkserver | None, stdin: IO[bytes] | None, shares_stderr: bool
) -> Child[_Message]:
    try:
        with nullcontext(stdin) if stdin else open(os.devnull, "rb") as file:  # noqa: ASYNC230
            # The module also serves as the child's name, and the 1 is its number of threads.
            return await start_child(module, module, 1, file.fileno(), forkserver, shares_stderr)
    except OSError as error:
        raise ChildFailed(f"no process can be started ({error.strerror})") from error


async def _receive_reply[Request, Update, Reply](
    function: ChildFunction[Request, Update, Reply],
    child: Child[_Message],
    timeouts: Timeouts,
    on_progress: Callable[[Update], Awaitable[None]] | None,
) -> Reply:
    """Handles the child's messages until its reply. Raises _NoReply if it sends none."""
    reader = MessageReader([_Message])
    timeout_s = FORK_S if timeouts.first_progress_s else None  # This covers the child's imports.
    while data := await _read(child, timeout_s):
        for message in reader.feed(data):
            match message:
                case _Message("ready"):
                    timeout_s = timeouts.first_progress_s
                case _Message("progress", body):
                    timeout_s = timeouts.next_progress_s
                    if on_progress:
                        await on_progress(_decode(function.progress, body))
                    child.send(_Message("continue"))
                case _Message("reply", body):
                    return _decode(function.reply, body)
                case _Message("error", body):
                    raise UserError(body)
    raise _NoReply


async def _read(child: Child[_Message], timeout_s: float | None) -> bytes:
    try:
        async with asyncio.timeout(timeout_s):
            return await child.reader.read(READ_BYTES)
    except ConnectionError:
        raise _NoReply from None
    except TimeoutError:
        raise ChildFailed(f"its process made no progress for {timeout_s:.0f} s") from None


def _cause_of_exit(code: int | None, stderr: str) -> str:
    """Returns why a child ended without a reply: its signal, or the last error on its stderr."""
    if code == -signal.SIGKILL:
        return "its process was killed, perhaps for lack of memory"
    if code is not None and code < 0:
        return f"its process was killed: {signal.strsignal(-code)}"
    lines = stderr.splitlines() or [f"its process ended with status {code}"]
    errors = [line for line in lines if line.partition(":")[0].endswith("Error")]
    return (errors or lines)[-1][:300]  # CUDA's errors end in lines of general hints.


def _messages_from(control: socket.socket) -> Iterator[_Message]:
    reader = MessageReader([_Message])
    while data := control.recv(READ_BYTES):
        yield from reader.feed(data)
    raise SystemExit("the caller has gone")


def _encode[T](kind: type[T], value: T, exclude_unset: bool = False) -> str:
    """Returns a value as JSON.

    It uses `json`, because pydantic's own writer loses NaN and refuses paths that are not UTF-8.
    """
    plain = TypeAdapter(kind).dump_python(value, mode="json", exclude_unset=exclude_unset)
    return json.dumps(plain, ensure_ascii=False, separators=(",", ":"))


def _decode[T](kind: type[T], body: str) -> T:
    return TypeAdapter(kind).validate_python(json.loads(body), strict=False)
