"""Lends a node's learner to a bootstrap peer on the same machine, which then loads no model.

The socket is in the node's directory, and only its user can connect. A caller sends one `Request`.
Weights come with it, as the descriptor of a file of float32 values.
"""

import asyncio
import mmap
import os
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from enum import Enum
from pathlib import Path

import numpy as np

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco_daemon.learner.handshake import Refused
from p2pdiloco_daemon.learner.learner import Learner
from p2pdiloco_daemon.learner.listener import listening
from p2pdiloco_daemon.storage.node_directory import SCORES_SOCKET
from p2pdiloco_daemon.system.processes.channel import pack
from p2pdiloco_daemon.system.processes.shared_memory import Vector

READY, STARTING, FAILING, BUSY = b"1", b"0", b"2", b"3"
"""A `BUSY` learner is up, but its `score_budget` allows no evaluation now."""
BEAT_S = 0.5
UNUSED_S = 600.0
"""A finished node waits this long for the bootstrap peer's next request."""
REQUEST_S = 5.0
"""The timeout for a caller's request, which it sends at once."""


class Request(bytes, Enum):
    WATCH = b"w"
    """Answered by the learner's state in every beat, until the caller hangs up."""
    SCORE = b"s"
    """Answered by `IncomingScored` or `Refused`, like `ANSWERS`."""
    ANSWERS = b"a"


class Lender:
    def __init__(self) -> None:
        self.learner: Learner | None = None
        self.callers: set[asyncio.Task[None]] = set()
        self._num_scoring = 0

    async def until_released(self) -> None:
        """Waits until the bootstrap peer has hung up, or has long asked for nothing."""
        unused_s = 0.0
        while self.callers and unused_s < UNUSED_S:
            await asyncio.wait(self.callers, timeout=BEAT_S)
            unused_s = 0.0 if self._num_scoring else unused_s + BEAT_S

    async def run(self, listener: socket.socket) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                self.callers.add(caller := tasks.create_task(self._serve(connection)))
                caller.add_done_callback(self.callers.discard)

    async def _serve(self, connection: socket.socket) -> None:
        send = asyncio.get_running_loop().sock_sendall
        with connection, suppress(OSError):  # the caller has left
            connection.settimeout(REQUEST_S)
            request, fds, *_ = await asyncio.to_thread(socket.recv_fds, connection, 1, 1)
            connection.setblocking(False)
            for fd in fds:
                await send(connection, await self._reply(request, fd))
            while request == Request.WATCH:
                await send(connection, self._health())
                await asyncio.sleep(BEAT_S)

    def _health(self) -> bytes:
        if self.learner and self.learner.is_failing:
            return FAILING
        if not (self.learner and self.learner.is_up):
            return STARTING
        return READY if self.learner.may_score else BUSY

    async def _reply(self, request: bytes, fd: int) -> bytes:
        self._num_scoring += 1
        try:
            if self.learner is None:
                raise P2PDilocoError("the learner is not running")
            anchors = mapped_anchors(fd, self.learner.sizes)
            return pack(await self.learner.examine(anchors, Request(request) is Request.ANSWERS))
        except (P2PDilocoError, ValueError) as error:
            return pack(Refused(str(error)))
        finally:
            self._num_scoring -= 1
            os.close(fd)


@asynccontextmanager
async def lending(directory: Path) -> AsyncIterator[Lender]:
    async with listening(directory / SCORES_SOCKET, (lender := Lender()).run):
        yield lender


def mapped_anchors(fd: int, sizes: Sequence[int]) -> list[Vector]:
    """Maps a file of float32 values as fragments. Raises ValueError if it is too short."""
    weights = mmap.mmap(fd, 4 * sum(sizes), access=mmap.ACCESS_READ)
    return np.split(np.frombuffer(weights, np.float32), np.cumsum(sizes)[:-1])
