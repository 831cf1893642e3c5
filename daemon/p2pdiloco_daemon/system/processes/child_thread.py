"""Runs a child as a thread of another child's process, so that the two can share their memory.

To its supervisor, such a thread looks like a process: it has a control socket and shared memory,
reports how it has ended, and can be started again. Only a thread that hangs costs the process.

The daemon sends the thread's module and descriptors over a socket that the process has inherited.
`ThreadHost` is the daemon's end of that socket, and `serve_in_thread` the process's.
"""

import asyncio
import os
import socket
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from importlib import import_module
from typing import TYPE_CHECKING, Any

from p2pdiloco_daemon.system.processes.channel import READ_BYTES
from p2pdiloco_daemon.system.processes.child import Child
from p2pdiloco_daemon.system.processes.diagnostics import Death
from p2pdiloco_daemon.system.waiting import is_set_within

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

_NUM_FDS = 3
"""A request has the control socket, the shared memory, and the socket for the thread's last words.
Those are a byte with an exit code, and then what a process would have written to stderr."""

Exit = tuple[int, str]
"""An exit code, and the words that explain it."""


@dataclass(slots=True, kw_only=True)
class ChildThread[C: DataclassInstance](Child[C]):
    """A thread in the process of `host`."""

    host: Child[Any]
    last_words: socket.socket
    _exit_code: int | None = None
    """None if the thread has ended with its process."""
    _ended: asyncio.Event = field(default_factory=asyncio.Event)

    async def read_stderr(self) -> None:
        """Receives the thread's last words."""
        reader, writer = await asyncio.open_unix_connection(sock=self.last_words)
        try:
            words = await reader.read()
        finally:
            writer.close()
        if words:
            self._exit_code = words[0]
            self.stderr_tail.add(words[1:])
        else:
            await self.process.wait()
        self._ended.set()

    async def log_stacks(self, headline: str) -> None:
        await self.host.log_stacks(headline)

    def death(self) -> Death:
        if self._exit_code is None:
            return replace(self.host.death(), subject=f"the process of {self.name}")
        return self._death_by(self._exit_code)

    async def ends_within(self, timeout_s: float) -> bool:
        return await is_set_within(self._ended, timeout_s)

    async def end(self, asked_s: float) -> None:
        if not await self.ends_within(asked_s):
            self.kill()

    def kill(self) -> None:
        """Closes the control socket, which ends the thread once it reads or sends again."""
        self.writer.transport.abort()

    async def _reap(self) -> None:
        """Does nothing, since the process goes on."""


class ThreadHost:
    """Starts threads in whichever process a supervisor is running.

    `give_up` has that supervisor kill the process for a reason.
    """

    def __init__(self, give_up: Callable[[str], None]) -> None:
        self.give_up = give_up
        self._requests: socket.socket | None = None
        self._process: Child[Any] | None = None
        self._is_open = asyncio.Event()

    @contextmanager
    def connecting(self) -> Iterator[int]:
        """Yields the descriptor that a new process inherits, and passes to `serve_in_thread`."""
        self.close()
        self._requests, theirs = socket.socketpair()
        self._requests.setblocking(False)
        with theirs:
            yield theirs.fileno()

    def open(self, process: Child[Any]) -> None:
        """Notes that the process serves requests from now on."""
        self._process = process
        self._is_open.set()

    def close(self) -> None:
        """Notes that the process has ended."""
        if self._requests:
            self._requests.close()
        self._requests = None
        self._process = None
        self._is_open.clear()

    async def start[C: DataclassInstance](self, name: str, module: str, data_fd: int) -> Child[C]:
        """Waits until a process serves requests, and starts a thread in it. Raises OSError.

        The process's own supervisor limits that wait, and shows its reason.
        """
        while self._process is None:
            await self._is_open.wait()
        assert self._requests
        host = self._process
        control, their_control = socket.socketpair()
        last_words, their_last_words = socket.socketpair()
        try:
            with their_control, their_last_words, self._requests.dup() as requests:
                fds = [their_control.fileno(), data_fd, their_last_words.fileno()]
                socket.send_fds(requests, [module.encode()], fds)
                # macOS may lose a descriptor that is closed before it has been received.
                await asyncio.get_running_loop().sock_recv(requests, 1)
            reader, writer = await asyncio.open_unix_connection(sock=control)
        except BaseException:
            control.close()
            last_words.close()
            raise
        return ChildThread(
            name, host.process, reader=reader, writer=writer, host=host, last_words=last_words
        )


def serve_in_thread(requests_fd: int, shared: object) -> None:
    """Starts a thread that serves the requests one after another.

    For each, it calls the module's `run_thread(shared, control_fd, data_fd)`, which must not close
    the descriptors. The thread outlasts each call, since the processes that it starts die with it.
    """

    def serve() -> None:
        with socket.socket(fileno=requests_fd) as requests, suppress(ConnectionError):
            while True:
                module, fds, *_ = socket.recv_fds(requests, READ_BYTES, _NUM_FDS)
                if not module:
                    return
                requests.sendall(b"\0")
                _run_once(module.decode(), shared, *fds)

    threading.Thread(target=serve, name="child thread", daemon=True).start()


def _run_once(module: str, shared: object, control_fd: int, data_fd: int, words_fd: int) -> None:
    try:
        code, words = import_module(module).run_thread(shared, control_fd, data_fd)
    except Exception:  # This is the thread's main part. The process and its other work go on.
        code, words = 1, traceback.format_exc()
    os.close(control_fd)
    os.close(data_fd)
    with socket.socket(fileno=words_fd) as last_words, suppress(ConnectionError):
        last_words.sendall(bytes([code]) + words.encode(errors="replace"))
