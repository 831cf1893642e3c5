"""Moves weights between the daemon and its learner through shared memory.

This is the daemon's side. Each fragment has one `incoming` and one `outgoing` vector, so a transfer
must wait until the previous transfer of that fragment has been read.
"""

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass

import numpy as np

from p2pdiloco.optim.paging import pieces
from p2pdiloco_daemon.system.processes.child import Connection
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors, Vector, fill
from p2pdiloco_daemon.training.learner.messages import (
    Blend,
    Command,
    EndRound,
    EvaluateIncoming,
    IncomingEvaluated,
    Install,
    ReleaseSnapshot,
)

LOOP_COPY_BYTES_MAX = 4 << 20
"""The largest vector that is copied on the event loop; 4 MB take about a millisecond. Larger
vectors are copied in the worker thread, and their shared memory is returned to the system after
each transfer."""


@dataclass(frozen=True, slots=True)
class Weights:
    """The sum of `values` and an optional `offset`, which is computed piece by piece.

    `offset` must yield pieces that match those of `values` each time that it is iterated.
    """

    values: Vector
    offset: Iterable[Vector] | None = None

    def pieces(self) -> Iterator[Vector]:
        if self.offset is None:
            return pieces(self.values)
        return (a + b for a, b in zip(pieces(self.values), self.offset, strict=True))


@dataclass(frozen=True, slots=True)
class Delivery:
    """A command for the learner, with the weights that must be in shared memory before it."""

    command: Install | EndRound | Blend
    weights: Weights
    kept_since: Weights | None = None
    """The learner's earlier values. Its change since then is the work that an install keeps."""

    @property
    def is_plain_copy(self) -> bool:
        return self.weights.offset is None and self.kept_since is None

    def write(self, target: Vector) -> None:
        """Writes the weights into `target`, minus keep * `kept_since` if an install keeps work.

        The learner then adds keep * local, which gives weights + keep * (local - `kept_since`).
        """
        parts = self.weights.pieces()
        if isinstance(self.command, Install) and self.kept_since:
            keep = np.float32(self.command.keep)
            pairs = zip(parts, self.kept_since.pieces(), strict=True)
            parts = (piece - (since if keep == 1 else since * keep) for piece, since in pairs)
        fill(target, parts)


@dataclass(frozen=True, slots=True)
class _EvaluationRequest:
    """A request that the learner evaluate `anchors` in place of its own model."""

    anchors: Sequence[Vector]
    command: EvaluateIncoming
    answer: asyncio.Future[IncomingEvaluated | None]
    """Receives the learner's reply, or None if the process has ended."""


class Transfers:
    """Queues the vectors on their way to the learner, and fetches those that come back.

    `executor` copies the large vectors.
    """

    def __init__(self, memory: SharedTensors, executor: Executor) -> None:
        self._memory = memory
        self._executor = executor
        self._changed = asyncio.Event()
        self.returns_memory = True
        self.pending: dict[int, Delivery] = {}
        self.to_evaluate: deque[_EvaluationRequest] = deque()
        """The requested evaluations. The first stays in the queue until the learner answers."""
        self._to_discard: set[int] = set()
        """The fragments whose `incoming` vector has been read, so its memory can be released."""

    @property
    def is_busy(self) -> bool:
        return bool(self.pending or self._to_discard)

    def put(self, delivery: Delivery) -> None:
        """Queues a delivery. It replaces any for the same fragment that has not been written."""
        self.pending[delivery.command.fragment] = delivery
        self._changed.set()

    async def lend(
        self, anchors: Sequence[Vector], command: EvaluateIncoming
    ) -> IncomingEvaluated | None:
        """Has the learner evaluate `anchors`, and returns its reply, or None if it has ended."""
        answer: asyncio.Future[IncomingEvaluated | None] = (
            asyncio.get_running_loop().create_future()
        )
        self.to_evaluate.append(_EvaluationRequest(anchors, command, answer))
        self._changed.set()
        return await answer

    def answer(self, evaluated: IncomingEvaluated | None) -> None:
        """Completes the oldest requested evaluation with this reply."""
        request = self.to_evaluate.popleft()
        if not request.answer.cancelled():
            request.answer.set_result(evaluated)

    def finish_evaluation(self, child: Connection[Command], evaluated: IncomingEvaluated) -> None:
        """Answers the oldest requested evaluation, and frees the `incoming` vectors."""
        self.answer(evaluated)
        for p in range(len(self._memory.incoming)):
            self.was_read(child, p)

    def clear(self) -> None:
        """Drops all queued transfers, and answers the requested evaluations with None."""
        self.pending.clear()
        while self.to_evaluate:
            self.answer(None)

    def was_read(self, child: Connection[Command], fragment: int) -> None:
        """Notes that the learner has read a fragment's `incoming` vector, which is free again."""
        child.installing.discard(fragment)
        if self.returns_memory and self._memory.incoming[fragment].nbytes > LOOP_COPY_BYTES_MAX:
            self._to_discard.add(fragment)
        self._changed.set()

    async def take_out(self, child: Connection[Command], fragment: int) -> Vector:
        """Returns a copy of a fragment's `outgoing` vector, and lets the learner reuse it."""
        shared = self._memory.outgoing[fragment]
        if shared.nbytes <= LOOP_COPY_BYTES_MAX:
            values = shared.copy()
        else:
            take = self._memory.move_out if self.returns_memory else np.copy
            values = await asyncio.get_running_loop().run_in_executor(self._executor, take, shared)
        child.send(ReleaseSnapshot(fragment))
        return values

    async def run(self, child: Connection[Command]) -> None:
        """Writes queued weights into shared memory, once the learner has read the previous ones."""
        loop = asyncio.get_running_loop()
        while await self._changed.wait():
            self._changed.clear()
            while self._to_discard:  # done first, so that no new values are discarded
                fragment = self._to_discard.pop()
                vector = self._memory.incoming[fragment]
                await loop.run_in_executor(self._executor, self._memory.discard, vector)
            if self.to_evaluate and not child.installing:
                # An evaluation occupies every `incoming` vector, so installs must wait.
                child.installing.update(range(len(self._memory.incoming)))
                request = self.to_evaluate[0]
                await self.write_model(request.anchors)
                child.send(request.command)
                continue
            for p in sorted(self.pending.keys() - child.installing):
                child.installing.add(p)
                await self._write(child, self.pending.pop(p))

    async def write_model(self, anchors: Sequence[Vector]) -> None:
        """Copies a whole model into the `incoming` vectors."""
        for target, anchor in zip(self._memory.incoming, anchors, strict=True):
            await asyncio.get_running_loop().run_in_executor(
                self._executor, np.copyto, target, anchor
            )

    async def _write(self, child: Connection[Command], delivery: Delivery) -> None:
        target = self._memory.incoming[delivery.command.fragment]
        if delivery.is_plain_copy and target.nbytes <= LOOP_COPY_BYTES_MAX:
            delivery.write(target)
        else:
            await asyncio.get_running_loop().run_in_executor(self._executor, delivery.write, target)
        child.send(delivery.command)
