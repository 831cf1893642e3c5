"""Hands lock, page and limits to a new process image, for a pause.

Only a new process image gives back all that torch, CUDA and the allocator have taken. It keeps the
process id, so terminals, service managers and containers see one node throughout.
"""

import os
import socket
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import BinaryIO, NoReturn

from pydantic import TypeAdapter

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.limits.files import ControlState
from p2pdiloco_daemon.status.app import page_url
from p2pdiloco_daemon.system.output import passing_output_on
from p2pdiloco_daemon.system.processes.command import cli_command
from p2pdiloco_daemon.system.signals import hold_stop_signals

HANDOVER_FLAG = "--handover-fd"

_Handover = tuple[int, int, ControlState]
"""The descriptors of lock and page, and the controller's state: some 3 kB, which fit a pipe."""


@dataclass(frozen=True, slots=True)
class InheritedFds:
    lock: BinaryIO
    """Of the node's directory."""
    page: socket.socket
    """Listening. Requests that come during an exec wait in its queue."""

    def __post_init__(self) -> None:
        os.register_at_fork(after_in_child=self.close)  # or a dying child would hold both

    @property
    def port(self) -> int:
        return int(self.page.getsockname()[1])

    @property
    def page_url(self) -> str:
        return page_url(self.page)

    def close(self) -> None:
        self.page.close()
        self.lock.close()


def hand_over(inherited: InheritedFds, state: ControlState, options: Sequence[str]) -> NoReturn:
    """Replaces this process by `p2pdiloco join OPTIONS`, which calls `take_over`."""
    hold_stop_signals()
    reading, writing = os.pipe()
    fds = (inherited.lock.fileno(), inherited.page.fileno())
    with open(writing, "wb") as pipe:
        pipe.write(TypeAdapter(_Handover).dump_json((*fds, state)))
    for fd in (*fds, reading):
        os.set_inheritable(fd, True)
    command = cli_command("join")
    try:
        with passing_output_on():
            os.execv(sys.executable, [*command, *options, f"{HANDOVER_FLAG}={reading}"])
    except OSError as error:
        raise UserError(
            f"the node has saved and stopped, but {sys.executable} cannot be started again "
            f"({error.strerror}); install p2pdiloco again, and join"
        ) from error


def take_over(fd: int) -> tuple[InheritedFds, ControlState]:
    with open(fd, "rb") as pipe:
        lock_fd, page_fd, state = TypeAdapter(_Handover).validate_json(pipe.read())
    for each in (lock_fd, page_fd):
        os.set_inheritable(each, False)
    return InheritedFds(
        os.fdopen(lock_fd, "a+b", buffering=0), socket.socket(fileno=page_fd)
    ), state
