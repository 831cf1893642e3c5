"""Keeps the process that has tested a new run, and has loaded the base, as the first learner.

After reporting its test, that process waits on its control socket for a learner's descriptors,
and then behaves like any learner. `learner.child.preloaded` is the code in that process.
"""

import socket
from collections.abc import Sequence
from typing import Any

from p2pdiloco.models.memory.capacity import FreeMemory
from p2pdiloco_daemon.system.processes.child import Child, output_channel
from p2pdiloco_daemon.training.learner.messages import Command


class Preloader:
    """Holds at most one process that waits to become a learner."""

    def __init__(self, device: str | None = None) -> None:
        self.device = device
        """The learner's only device, or None if no process is to be kept."""
        self.free: FreeMemory | None = None
        """While a process waits, the memory that was free before it took any."""
        self._child: Child[Any] | None = None

    def keep(self, child: Child[Any], free: FreeMemory | None) -> bool:
        """Keeps the child, and returns whether it has. `free` is None if the child will exit."""
        if free is None:
            return False
        self._child = child
        self.free = free
        return True

    async def start(self, name: str, fds: Sequence[int]) -> Child[Command] | None:
        """Makes the waiting process a learner. Returns None if there is none, or it has died."""
        child = self._child
        if child is None:
            return None
        stderr, stderr_end = await output_channel()
        try:
            with stderr_end, child.writer.get_extra_info("socket").dup() as control:
                socket.send_fds(control, [b"\0"], [stderr_end.fileno(), *fds])
        except OSError:
            await self.end()
            return None
        self._forget()
        return Child(name, child.process, stderr, reader=child.reader, writer=child.writer)

    async def end(self) -> None:
        """Kills the process if it still waits, and returns once its memory is free."""
        child = self._child
        if child is None:
            return
        self._forget()
        await child.close()

    def _forget(self) -> None:
        self._child = None
        self.free = None
