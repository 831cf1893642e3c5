"""The forkserver, a process that imports the large libraries once and then forks children.

Importing torch and transformers takes 5 s or more of CPU time, which each child would otherwise
pay. The forkserver is forked from the daemon before the daemon has an event loop or sockets, and
imports what the daemon has not.

For each child it forks twice. Linux then reparents the orphan to the daemon, which is a subreaper
and waits for it as for any child. `child.py` uses exec instead on other systems, and once the
forkserver has died or any child has hung.

`running_forkserver` and `Forkserver` run in the daemon, `serve` runs in the forkserver, and
`_run_child` in each child.
"""

import asyncio
import ctypes
import gc
import os
import select
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import NoReturn

from setproctitle import setproctitle

from p2pdiloco_daemon.system.imports import import_lasting, run_child_module
from p2pdiloco_daemon.system.kernel import adopt_orphans, has_pidfds, pidfd_open
from p2pdiloco_daemon.system.libraries import prefer_fork
from p2pdiloco_daemon.system.processes.parent_death import bind_to

FORK_S = 120.0
"""The time limit of a fork. It allows for the imports before it, on a busy machine."""

PRELOADED = (
    "p2pdiloco_daemon.training.learner.child.process",
    "transformers.models.llama.modeling_llama",
)
"""The modules that are preloaded by default. Every node has a learner, and most train a model of
the Llama family, which transformers would import only when the model is built."""

COMMANDS = (
    *PRELOADED,
    "peft",
    "p2pdiloco_daemon.member.app",
    "p2pdiloco_daemon.training.rl.worker.assembly",
    "p2pdiloco_daemon.cli.child",
    "p2pdiloco_daemon.owner.bootstrap_peer.app",
)
"""The modules to preload for forking whole nodes and bootstrap peers."""
_OMP_PAUSE_SOFT = 1
"""From <omp.h>. This kind of pause keeps the settings, such as the number of threads."""
_MODULE_BYTES_MAX = 256
_PID_BYTES = 16
_FDS_MAX = 8


@dataclass(frozen=True, slots=True)
class ForkRequest:
    """Asks the forkserver for a child that runs `python -m MODULE FDS...`."""

    module: str
    pid_fd: int
    """The socket or pipe on which the child reports its pid."""
    stderr_fd: int
    fds: Sequence[int]

    @property
    def all_fds(self) -> list[int]:
        return [self.pid_fd, self.stderr_fd, *self.fds]

    def send(self, requests: socket.socket) -> None:
        assert len(self.module) <= _MODULE_BYTES_MAX and len(self.all_fds) <= _FDS_MAX
        socket.send_fds(requests, [self.module.encode()], self.all_fds)

    @staticmethod
    def receive(requests: socket.socket) -> ForkRequest | None:
        """Waits for the next request. Returns None if the other end has closed."""
        module, all_fds, _flags, _address = socket.recv_fds(requests, _MODULE_BYTES_MAX, _FDS_MAX)
        if not module:
            return None
        pid_fd, stderr_fd, *fds = all_fds
        return ForkRequest(module.decode(), pid_fd, stderr_fd, fds)


class ForkedProcess:
    """A forked process with the interface of `asyncio.subprocess.Process`."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._pidfd = pidfd_open(pid)
        self._ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(self._pidfd, self._on_end)

    async def wait(self) -> int:
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def send_signal(self, number: int) -> None:
        if self.returncode is None:  # Once it is reaped, its id may belong to another process.
            os.kill(self.pid, number)

    def _on_end(self) -> None:
        asyncio.get_running_loop().remove_reader(self._pidfd)
        os.close(self._pidfd)
        _pid, status = os.waitpid(self.pid, 0)
        self.returncode = os.waitstatus_to_exitcode(status)
        self._ended.set()


class Forkserver:
    """The daemon's handle on a forkserver, which `running_forkserver` starts."""

    def __init__(self, requests: socket.socket, pid: int) -> None:
        self.pid = pid
        self.is_retired = False
        self._requests = requests

    def retire(self) -> None:
        """Makes all later children start by exec.

        Call it when a child has hung. The cause may be a lock that was held when the forkserver was
        forked, and such a lock would hang every child.
        """
        self.is_retired = True

    async def fork(self, module: str, stderr_fd: int, fds: Sequence[int]) -> ForkedProcess:
        """Forks a process with its own session, which runs `python -m MODULE FDS...`.

        Raises OSError.
        """
        reply, pid_end = socket.socketpair()
        with reply:
            with pid_end:
                ForkRequest(module, pid_end.fileno(), stderr_fd, fds).send(self._requests)
            reply.setblocking(False)
            try:
                async with asyncio.timeout(FORK_S):
                    pid = await asyncio.get_running_loop().sock_recv(reply, _PID_BYTES)
            except TimeoutError:
                self._requests.close()  # Each further request would wait just as long.
                raise TimeoutError(f"not done within {FORK_S:.0f} s") from None
        if not pid:
            raise ConnectionError("the forkserver has ended")
        return ForkedProcess(int(pid))


GetForkserver = Callable[[], Forkserver | None]
"""Returns a forkserver, which the first call may have to start."""


def no_forkserver() -> None:
    """The `GetForkserver` of a command whose children are executed."""


@contextmanager
def running_forkserver(preloaded: Sequence[str] = PRELOADED) -> Iterator[Forkserver | None]:
    """Yields a forkserver, or None if this system cannot have one.

    Its children inherit the files that are open now. Any other thread that has run torch must have
    been joined, because it takes all of MKL's locks as it exits, and a fork would copy them.
    """
    if not has_pidfds():
        yield None
        return
    adopt_orphans()
    _end_openmp_threads()
    me = os.getpid()
    sys.stdout.flush()  # Otherwise each child would write the buffered text again.
    ours, theirs = request_sockets()
    with ours:
        with theirs:
            pid = _fork_if_possible()
            if pid == 0:
                ours.close()
                run_and_exit(partial(serve, theirs, me, preloaded))
        if pid is None:
            yield None
            return
        ours.setblocking(False)
        try:
            yield Forkserver(ours, pid)
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


@contextmanager
def forkserver_on_demand(shared: str, preloaded: Sequence[str]) -> Iterator[GetForkserver]:
    """Yields a function that starts the forkserver when it is first called.

    A command can thus report a user's mistake before it pays for any import. This process imports
    the module `shared` before it forks, so that one import serves both processes. The first call
    must come before this process has an event loop.
    """
    with ExitStack() as stack:

        @cache
        def get_forkserver() -> Forkserver | None:
            import_lasting(shared)
            return stack.enter_context(running_forkserver(preloaded))

        yield get_forkserver


def _end_openmp_threads() -> None:
    """Ends the threads with which torch has computed, if it is loaded. It starts new ones at need.

    A fork copies OpenMP's record of them, but not the threads. The child would wait for them
    forever in its first parallel operation.
    """
    pause = getattr(ctypes.CDLL(None), "omp_pause_resource_all", None)
    if pause:
        pause(_OMP_PAUSE_SOFT)


def _fork_if_possible() -> int | None:
    """Forks, or returns None at the limit of processes.

    That limit is reported later, when a child is needed.
    """
    with suppress(OSError):
        return os.fork()
    return None


def request_sockets() -> tuple[socket.socket, socket.socket]:
    """Returns a socket pair that keeps message boundaries."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def serve(requests: socket.socket, parent: int, preloaded: Sequence[str]) -> None:
    """Runs the forkserver, which forks children until `parent` exits or closes the socket.

    A failed import leaves a partly imported package behind, which a second import may accept. The
    next child therefore reports the first error, and the forkserver then ends.
    """
    os.setsid()
    if not bind_to(parent):
        return
    nothing = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):
        os.dup2(nothing, fd)
    os.close(nothing)
    setproctitle("p2pdiloco forkserver")
    prefer_fork()
    error = _import(preloaded)
    while True:
        request = ForkRequest.receive(requests)
        if request is None:
            return
        error = error or _import([request.module])
        gc.freeze()  # The children's collector skips frozen objects, so their pages stay shared.
        if os.fork() == 0:
            requests.close()
            _fork_for_adoption(partial(_run_child, parent, os.getpid(), request, error))
        os.wait()  # This waits for the middle process, not for the child.
        if error:
            return
        for fd in request.all_fds:
            os.close(fd)


def _import(modules: Sequence[str]) -> Exception | None:
    """Imports the modules, and returns the first error instead of raising it."""
    try:
        for module in modules:
            import_lasting(module)
    except Exception as error:
        return error
    return None


def _fork_for_adoption(run: Callable[[], None]) -> NoReturn:
    """Forks and exits at once, so that the subreaper adopts the child."""
    if os.fork() == 0:
        run_and_exit(run)
    os._exit(0)


def _run_child(parent: int, middle: int, request: ForkRequest, error: Exception | None) -> None:
    """Runs the module as `python -m` does, once `parent` has adopted this process.

    `parent` is the daemon, and `middle` is the process between the two forks, whose exit causes the
    adoption. `error` is that of a failed import in the forkserver, which this child reports.
    """
    os.setsid()
    _until_ended(middle)
    if not bind_to(parent):
        return
    os.dup2(request.stderr_fd, 2)
    os.close(request.stderr_fd)
    sys.argv = [request.module, *map(str, request.fds)]
    setproctitle(" ".join([sys.executable, "-m", *sys.argv]))
    try:
        os.write(request.pid_fd, str(os.getpid()).encode())
    except ConnectionError:  # The request was cancelled, as by Ctrl-C.
        return
    os.close(request.pid_fd)
    # The forkserver has imported it, but it must now run as `__main__`.
    sys.modules.pop(request.module, None)
    run_child_module(request.module, error)


def _until_ended(pid: int) -> None:
    with suppress(ProcessLookupError):
        pidfd = pidfd_open(pid)
        select.select([pidfd], [], [])
        os.close(pidfd)


def run_and_exit(run: Callable[[], None]) -> NoReturn:
    """Calls `run` and exits with the code and output that the interpreter would give."""
    code = 1
    try:
        run()
        code = 0
    except SystemExit as error:
        if isinstance(error.code, str):
            sys.stderr.write(f"{error.code}\n")
        else:
            code = error.code or 0
    except BaseException:
        traceback.print_exc()
    finally:
        with suppress(OSError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)
