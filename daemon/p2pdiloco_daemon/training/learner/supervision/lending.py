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
from p2pdiloco_daemon.training.learner.messages import ExamplesScored, IncomingScored
from p2pdiloco_daemon.training.learner.supervision.learner import StoppedError
from p2pdiloco_daemon.training.learner.supervision.listener import listening
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations

# The states of the learner that answer `Request.WATCH`.
STARTING = b"0"
READY = b"1"
FAILING = b"2"
BUSY = b"3"
"""The learner is running, but its time budget does not cover the standard sample."""

BEAT_S = 0.5
UNUSED_S = 600.0
"""A finished node waits this long for the bootstrap peer's next request before it gives up."""
SAMPLE_SHARE = struct.Struct("<d")
SECONDS = struct.Struct("<d")
REQUEST_S = 5.0
"""The timeout for a caller's request, which it sends at once."""


class Request(bytes, Enum):
    """The first byte that a caller sends, which says what it wants."""

    WATCH = b"w"
    """Asks for the learner's state every `BEAT_S`, until the caller disconnects."""
    EVALUATE = b"s"
    """Asks for an evaluation. `IncomingScored`, `Refused` or `Stopping` answers this request, and
    also `ANSWERS`."""
    ANSWERS = b"a"
    """Asks for sample answers. Since 0.7.0, their time may follow, packed as `SECONDS`. Since
    0.8.0, `ExamplesScored` then answers, with the losses of the general chats."""
    EVALUATE_PART = b"p"
    """Like `EVALUATE`, but followed by the size of the sample, packed as `SAMPLE_SHARE`."""
    COSTS = b"c"
    """Asks for the learner's `Costs`. A node of 0.5.0 or earlier disconnects instead, and does not
    know `EVALUATE_PART` either."""
    EVALUATE_EXAMPLES = b"e"
    """Like `EVALUATE_PART`, but `ExamplesScored` answers."""
    SIZE = b"n"
    """Asks for the `HeldOutSize`. A node of 0.6.0 or earlier disconnects instead. It knows neither
    `EVALUATE_EXAMPLES` nor samples above the standard one."""
    COUNT = b"k"
    """Asks for `ExamplesCounted`. A node of 0.7.0 or earlier disconnects instead, and cannot
    evaluate the reward of an RL run either."""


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
            size = 1 + max(SAMPLE_SHARE.size, SECONDS.size)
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
        if not (self.learner and self.learner.is_up):
            return STARTING
        return READY if self._costs().affords(STANDARD_SAMPLE) else BUSY

    async def _reply(self, request: bytes, fd: int) -> bytes:
        """Evaluates the weights in the file `fd`, closes it, and returns the packed reply."""
        self._num_evaluating += 1
        try:
            if self.learner is None:
                raise P2PDilocoError("the learner is not running")
            anchors = mapped_anchors(fd, self.learner.sizes)
            wants_answers = Request(request[:1]) is Request.ANSWERS
            result = await self.learner.evaluate_anchors(
                anchors, wants_answers, _sample_share(request), _answers_s(request)
            )
            if isinstance(result, ExamplesScored) and not _reads_examples(request):
                result = result.without_examples()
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


def _reads_examples(request: bytes) -> bool:
    """Returns whether the request shows that its sender knows `ExamplesScored`, as 0.7.0 does."""
    has_seconds = request[:1] == Request.ANSWERS and len(request) > 1
    return has_seconds or request[:1] == Request.EVALUATE_EXAMPLES


def _answers_s(request: bytes) -> float:
    """Returns the requested time for sample answers. Raises ValueError or struct.error."""
    if request[:1] != Request.ANSWERS or not request[1:]:
        return ANSWERS_S_MAX
    answers_s: float = SECONDS.unpack(request[1:])[0]
    if not 0 < answers_s < math.inf:
        raise ValueError(f"the time for answers is positive and finite, got {answers_s}")
    return answers_s


def _sample_share(request: bytes) -> float:
    """Returns the requested size of the sample. Raises ValueError or struct.error."""
    if request[:1] not in (Request.EVALUATE_PART, Request.EVALUATE_EXAMPLES):
        return STANDARD_SAMPLE
    sample_share: float = SAMPLE_SHARE.unpack(request[1:])[0]
    if not 0 < sample_share < math.inf:
        raise ValueError(f"the size of a sample is positive and finite, got {sample_share}")
    return sample_share
