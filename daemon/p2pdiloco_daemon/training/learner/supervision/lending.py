"""Lets a bootstrap peer on the same machine evaluate models with this node's learner.

In an RL run, the node's rollout worker takes the learner's place.

The bootstrap peer then need not load a model itself. The socket is in the node's directory, and
only the node's user can connect. A caller sends one `Request` per connection. Weights come with the
request, as the descriptor of a file of float32 values.
"""

import asyncio
import math
import mmap
import os
import socket
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Protocol

import numpy as np

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.planning.answers import ANSWERS_S_MAX
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE, UNKNOWN_SIZE, Costs
from p2pdiloco_daemon.storage.node_directory import SCORES_SOCKET
from p2pdiloco_daemon.system.processes.channel import pack
from p2pdiloco_daemon.system.processes.shared_memory import Vector
from p2pdiloco_daemon.training.learner.handshake import Refused
from p2pdiloco_daemon.training.learner.messages import IncomingScored
from p2pdiloco_daemon.training.learner.supervision.learner import StoppedError
from p2pdiloco_daemon.training.learner.supervision.listener import listening
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations

# The states of the learner that answer `Request.WATCH`.
STARTING = b"0"
READY = b"1"
FAILING = b"2"

BEAT_S = 0.5
UNUSED_S = 600.0
"""A finished node waits this long for the bootstrap peer's next request before it gives up."""
AMOUNT = struct.Struct("<d")
"""The number that follows the first byte of a request for an evaluation or for answers."""
REQUEST_S = 5.0
"""The timeout for a caller's request, which it sends at once."""


class Request(bytes, Enum):
    """The first byte that a caller sends, which says what it wants."""

    WATCH = b"w"
    """Asks for the learner's state every `BEAT_S`, until the caller disconnects."""
    EVALUATE = b"e"
    """Asks for an evaluation on a sample whose size follows, packed as `AMOUNT`. `IncomingScored`,
    `Refused` or `Stopping` answers this request, and also `ANSWERS`."""
    ANSWERS = b"a"
    """Asks for sample answers within the seconds that follow, packed as `AMOUNT`."""
    COSTS = b"c"
    """Asks for the learner's `Costs`."""
    SIZE = b"n"
    """Asks for the `HeldOutSize`."""
    COUNT = b"k"
    """Asks for `ExamplesCounted`."""


@dataclass(frozen=True, slots=True)
class ExamplesCounted:
    """The progress of the learner's evaluation. Both numbers are 0 unless it counts examples."""

    num_done: int
    num_total: int


@dataclass(frozen=True, slots=True)
class Stopping:
    """The node does not evaluate because it is pausing or leaving. This is not a failure."""


class Evaluator(Protocol):
    """What a `Lender` needs of a `Learner`, which documents the members."""

    sizes: tuple[int, ...]
    evaluations: LocalEvaluations

    @property
    def is_up(self) -> bool: ...

    @property
    def is_failing(self) -> bool: ...

    async def evaluate_anchors(
        self, anchors: Sequence[Vector], wants_answers: bool, sample_share: float, answers_s: float
    ) -> IncomingScored: ...


class Lender:
    """Answers a bootstrap peer's requests with `learner`, which is None while there is none."""

    def __init__(self) -> None:
        self.learner: Evaluator | None = None
        self.callers: set[asyncio.Task[None]] = set()
        self._num_evaluating = 0

    async def until_released(self) -> None:
        """Waits until the bootstrap peer disconnects, or has requested nothing for `UNUSED_S`."""
        unused_s = 0.0
        while self.callers and unused_s < UNUSED_S:
            await asyncio.wait(self.callers, timeout=BEAT_S)
            unused_s = 0.0 if self._num_evaluating else unused_s + BEAT_S

    async def run(self, listener: socket.socket) -> None:
        """Accepts callers for ever, and serves each in its own task."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                caller = tasks.create_task(self._serve(connection))
                self.callers.add(caller)
                caller.add_done_callback(self.callers.discard)

    async def _serve(self, connection: socket.socket) -> None:
        send = asyncio.get_running_loop().sock_sendall
        with connection, suppress(OSError):  # the caller has left
            connection.settimeout(REQUEST_S)
            size = 1 + AMOUNT.size
            request, fds, *_ = await asyncio.to_thread(socket.recv_fds, connection, size, 1)
            connection.setblocking(False)
            for fd in fds:
                reply = await self._reply(request, fd)
                await send(connection, reply)
            if request == Request.COSTS:
                await send(connection, pack(self._costs()))
            if request == Request.SIZE:
                held_out = self.learner.evaluations.held_out if self.learner else UNKNOWN_SIZE
                await send(connection, pack(held_out))
            if request == Request.COUNT:
                counts = self.learner.evaluations.counts if self.learner else (0, 0)
                await send(connection, pack(ExamplesCounted(*counts)))
            if request == Request.WATCH:
                await self._send_beats(connection)

    async def _send_beats(self, connection: socket.socket) -> None:
        """Sends the learner's state periodically."""
        while True:
            await asyncio.get_running_loop().sock_sendall(connection, self._health())
            await asyncio.sleep(BEAT_S)

    def _costs(self) -> Costs:
        if self.learner is None:
            return Costs(elapsed_s=0.0, spent_s=0.0, standard_sample_s=0.0)
        return self.learner.evaluations.account.costs(asyncio.get_running_loop().time())

    def _health(self) -> bytes:
        if self.learner and self.learner.is_failing:
            return FAILING
        return READY if self.learner and self.learner.is_up else STARTING

    async def _reply(self, request: bytes, fd: int) -> bytes:
        """Evaluates the weights in the file `fd`, closes it, and returns the packed reply."""
        self._num_evaluating += 1
        try:
            if self.learner is None:
                raise P2PDilocoError("the learner is not running")
            anchors = mapped_anchors(fd, self.learner.sizes)
            wants_answers = Request(request[:1]) is Request.ANSWERS
            amount = _amount_in(request)
            sample_share = STANDARD_SAMPLE if wants_answers else amount
            answers_s = amount if wants_answers else ANSWERS_S_MAX
            result = await self.learner.evaluate_anchors(
                anchors, wants_answers, sample_share, answers_s
            )
            return pack(result)
        except StoppedError:
            return pack(Stopping())
        except (P2PDilocoError, ValueError, struct.error) as error:
            return pack(Refused(str(error)))
        finally:
            self._num_evaluating -= 1
            os.close(fd)


@asynccontextmanager
async def lending(directory: Path) -> AsyncIterator[Lender]:
    """Listens for a bootstrap peer in the node's directory during the block."""
    lender = Lender()
    async with listening(directory / SCORES_SOCKET, lender.run):
        yield lender


def mapped_anchors(fd: int, sizes: Sequence[int]) -> list[Vector]:
    """Maps a file of float32 values as fragments. Raises ValueError if it is too short."""
    weights = mmap.mmap(fd, 4 * sum(sizes), access=mmap.ACCESS_READ)
    return np.split(np.frombuffer(weights, np.float32), np.cumsum(sizes)[:-1])


def _amount_in(request: bytes) -> float:
    """Returns the number that ends a request. Raises ValueError or struct.error."""
    amount: float = AMOUNT.unpack(request[1:])[0]
    if not 0 < amount < math.inf:
        raise ValueError(f"a sample's size or a time is positive and finite, got {amount}")
    return amount
