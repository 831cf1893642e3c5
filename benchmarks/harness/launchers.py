"""Starts a `p2pdiloco` command on a machine, forked or executed.

Either way it has a process and a session of its own, as when a person starts it, and it ends when
this process does.
"""

import atexit
import functools
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from benchmarks.harness import no_public_relays  # noqa: F401
from p2pdiloco_daemon.system.kernel import adopt_orphans, pidfd_open
from p2pdiloco_daemon.system.processes.child_command import invocation_file
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.system.processes.forkserver import ForkRequest, Forkserver, request_sockets

_SERVER = """
import pkgutil, socket, sys
from p2pdiloco_daemon.system.processes.forkserver import COMMANDS, serve
fd, parent, within, *preloaded = sys.argv[1:]
with pkgutil.resolve_name(within)():
    serve(socket.socket(fileno=int(fd)), int(parent), (*COMMANDS, *preloaded))
"""
FORK_S = 180.0
"""With the imports, the first time, on a busy machine."""


class Machine(Protocol):
    """The place where a process runs: here, or a host of `benchmarks.harness.network.lab`."""

    @property
    def prefix(self) -> tuple[str, ...]:
        """The words that execute a command there."""

    @property
    def network(self) -> Path | None:
        """The namespace that a forked process enters."""

    def call[T](self, function: Callable[[], T]) -> T:
        """Returns the result of `function`, whose sockets are those of the machine."""


class Loopback:
    """This machine, of which a node then uses the loopback interface only."""

    prefix: tuple[str, ...] = ()
    network = None

    def call[T](self, function: Callable[[], T]) -> T:
        return function()


LOOPBACK = Loopback()


class ForkedDaemon:
    """A forked process with the interface of `subprocess.Popen`."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._pidfd = pidfd_open(pid)

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._pidfd], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(f"daemon {self.pid}", timeout or 0)
            _pid, status = os.waitpid(self.pid, 0)
            os.close(self._pidfd)
            self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def send_signal(self, number: signal.Signals) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


@dataclass(frozen=True, slots=True)
class Executed:
    """Starts a new interpreter, whose time and memory are those of a member's."""

    wrapper: tuple[str, ...] = ()
    """The words before the command."""
    is_supervised: bool = True
    """Whether it ends with this process. Such a `join` leaves no server behind."""

    def start(
        self, arguments: Sequence[str], machine: Machine, log_fd: int, env: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        command = cli_command(*arguments)
        command += ["--supervisor-fd", str(supervisor_pipe())] if self.is_supervised else []
        return subprocess.Popen(
            (*machine.prefix, *self.wrapper, *command),
            pass_fds=(supervisor_pipe(),),
            stdin=subprocess.DEVNULL,
            stdout=log_fd,
            stderr=log_fd,
            start_new_session=True,
            env=env,
        )


@dataclass(frozen=True, slots=True)
class Forked:
    """Forks from a process that has imported torch, which saves each start seconds."""

    preloaded: tuple[str, ...] = ()
    """More modules for that process to import."""
    within: str = "contextlib:nullcontext"
    """The name of a context manager inside which it forks."""

    def start(
        self, arguments: Sequence[str], machine: Machine, log_fd: int, env: Mapping[str, str]
    ) -> ForkedDaemon:
        with invocation_file(arguments, machine.network, env) as invocation:
            fds = [log_fd, invocation.fileno(), log_fd, supervisor_pipe()]
            return self.fork("p2pdiloco_daemon.cli.child", fds)

    def fork(self, module: str, fds: Sequence[int]) -> ForkedDaemon:
        """Runs the module. The first of `fds` is its stderr, and the others are its arguments."""
        told, pid_fd = os.pipe()
        with open(told, "rb") as answer:
            ForkRequest(module, pid_fd, fds[0], fds[1:]).send(_server(self)[1])
            os.close(pid_fd)
            readable, _, _ = select.select([answer], [], [], FORK_S)
            assert readable, f"{module} was not forked within {FORK_S:.0f} s"
            return ForkedDaemon(int(answer.read()))


Launcher = Executed | Forked
EXECUTED = Executed()
FORKED: Launcher = Forked() if sys.platform == "linux" else EXECUTED


def shared_forkserver() -> Forkserver | None:
    """Returns the forkserver of `FORKED`, or None where nothing is forked."""
    if sys.platform != "linux":
        return None
    server, requests = _server(Forked())
    return Forkserver(requests, server.pid)


@functools.cache
def _server(launcher: Forked) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Starts a forkserver, which lives as long as the thread that first asks for it."""
    assert threading.current_thread() is threading.main_thread()
    adopt_orphans()
    ours, theirs = request_sockets()
    fd = theirs.fileno()
    command = [sys.executable, "-P", "-c", _SERVER, str(fd), str(os.getpid())]
    command += [launcher.within, *launcher.preloaded]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with theirs:
        server = subprocess.Popen(command, pass_fds=(fd,), env=environment)
    atexit.register(_end, server)
    atexit.register(ours.close)
    return server, ours


def _end(server: subprocess.Popen[bytes]) -> None:
    server.kill()
    server.wait()


@functools.cache
def supervisor_pipe() -> int:
    """Returns the read end of a pipe that only this process keeps open, and never writes to."""
    reading, _ = os.pipe()
    return reading
