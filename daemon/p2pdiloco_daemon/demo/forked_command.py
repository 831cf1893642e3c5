"""Passes arguments, environment and network namespace to `cli.forked`."""

import ctypes
import json
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

from p2pdiloco_daemon.system.processes.parent_death import unbind
from p2pdiloco_daemon.system.processes.shared_memory import open_memory_file

_CLONE_NEWNET = 0x40000000


def written_order(
    arguments: Sequence[str], network: Path | None, environment: Mapping[str, str]
) -> IO[str]:
    """Returns a file for `receive_order`; `network` is a namespace to enter."""
    order = {
        "arguments": arguments,
        "environment": dict(environment),
        "network": str(network) if network else None,
    }
    file = open(open_memory_file(0), "w+")  # noqa: SIM115  # the caller closes it
    json.dump(order, file)
    file.seek(0)
    return file


def enter_network(namespace: Path) -> None:
    """Moves the calling thread there; OSError (`os.setns` comes with Python 3.12)."""
    libc = ctypes.CDLL(None, use_errno=True)
    with namespace.open("rb") as handle:
        if libc.setns(handle.fileno(), _CLONE_NEWNET) != 0:
            error = ctypes.get_errno()
            raise OSError(error, os.strerror(error), str(namespace))


def receive_order(order_fd: int, output_fd: int, supervisor_fd: int) -> list[str]:
    """Sets this process up as `written_order` describes, and returns the command's arguments."""
    unbind()  # it shuts down cleanly when the supervisor's pipe closes
    with open(order_fd) as file:
        order = json.load(file)
    os.dup2(output_fd, 1)
    os.close(output_fd)
    sys.stdout = open(1, "w", buffering=1)  # noqa: SIM115  # until the process ends
    os.environ.clear()
    os.environ.update(order["environment"])
    if order["network"]:
        enter_network(Path(order["network"]))
    return [*order["arguments"], "--supervisor-fd", str(supervisor_fd)]
