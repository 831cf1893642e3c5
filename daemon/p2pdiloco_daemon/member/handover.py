"""Hands the directory's lock, the page's socket and the limits over to a new process image.

A node does this to pause, and at the end of the run. Only a new process image gives back all the
memory that torch, CUDA and the allocator have taken. An exec keeps the process id, so terminals,
service managers and containers see one node throughout.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, NoReturn

from pydantic import TypeAdapter

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.limits.record import ControlState
from p2pdiloco_daemon.storage.page_file import Page, note_page
from p2pdiloco_daemon.system.log_file import close_log_file
from p2pdiloco_daemon.system.output import passing_output_on
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.system.signals import hold_stop_signals

HANDOVER_FLAG = "--handover-fd"

_Handover = tuple[int, int, ControlState]
"""The descriptors of the lock and of the page's socket, and the controller's state. As JSON that is
about 3 kB, which fits into a pipe's buffer."""


@dataclass(frozen=True, slots=True)
class InheritedFds:
    """The open files that a node keeps from one process image to the next."""

    lock: BinaryIO
    """The lock of the node's directory."""
    listener: socket.socket
    """The status page's listening socket. Requests that come during an exec wait in its queue."""
    page: Page

    def __post_init__(self) -> None:
        # A forked child must close both, or it would hold them while it dies.
        os.register_at_fork(after_in_child=self.close)

    @property
    def fds(self) -> tuple[int, int]:
        return self.lock.fileno(), self.listener.fileno()

    def close(self) -> None:
        self.listener.close()
        self.lock.close()


def hand_over(inherited: InheritedFds, state: ControlState, options: Sequence[str]) -> NoReturn:
    """Replaces this process by `p2pdiloco join OPTIONS`, which calls `receive_handover`."""
    hold_stop_signals()
    reading = _pipe_with(inherited, state)
    for fd in (*inherited.fds, reading):
        os.set_inheritable(fd, True)
    command = cli_command("join")
    close_log_file()
    try:
        with passing_output_on():
            os.execv(sys.executable, [*command, *options, f"{HANDOVER_FLAG}={reading}"])
    except OSError as error:
        raise UserError(
            f"the node has saved and stopped, but {sys.executable} cannot be started again "
            f"({error.strerror}); install p2pdiloco again, and join"
        ) from error


def detach(inherited: InheritedFds, state: ControlState, options: Sequence[str]) -> int:
    """Hands over to a background process, and returns the id of that process. Raises OSError.

    The new process outlives this one and its terminal, and holds none of its pipes.
    """
    reading = _pipe_with(inherited, state)
    try:
        process = subprocess.Popen(
            cli_command("join", *options, f"{HANDOVER_FLAG}={reading}"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=(*inherited.fds, reading),
            start_new_session=True,
        )
    finally:
        os.close(reading)
    process.returncode = 0  # Otherwise Python would warn that nobody waits for the process.
    with suppress(OSError):  # The disk may be full.
        inherited.lock.truncate(0)
        inherited.lock.write(b"%d\n" % process.pid)
    return process.pid


def receive_handover(fd: int, directory: Path) -> tuple[InheritedFds, ControlState]:
    """Reads what `hand_over` or `detach` has left in the pipe `fd`."""
    with open(fd, "rb") as pipe:
        lock_fd, page_fd, state = TypeAdapter(_Handover).validate_json(pipe.read())
    for each in (lock_fd, page_fd):
        os.set_inheritable(each, False)
    lock = os.fdopen(lock_fd, "a+b", buffering=0)
    listener = socket.socket(fileno=page_fd)
    return InheritedFds(lock, listener, note_page(directory, listener.getsockname()[1])), state


def _pipe_with(inherited: InheritedFds, state: ControlState) -> int:
    """Writes the handover into a new pipe, and returns the pipe's read end."""
    reading, writing = os.pipe()
    with open(writing, "wb") as pipe:
        pipe.write(TypeAdapter(_Handover).dump_json((*inherited.fds, state)))
    return reading
