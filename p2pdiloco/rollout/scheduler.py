"""Queues the built-in engine's requests, and admits them in order to the rows of the KV cache.

Requests often share a prompt. A request's *twin* is a running sequence with the same prompt, whose
keys and values it copies.

A sequence may reserve cache for only a *slice* of its answer at a time. `renew` then gives it the
next slice, or its row to a waiting request.
"""

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from itertools import chain

from p2pdiloco.rollout.cache import BLOCK_TOKENS, Cache
from p2pdiloco.rollout.request import QueueFull, Request, Running


class Scheduler:
    """A first-come, first-served scheduler. Running sequence i owns row i of the cache."""

    def __init__(self, cache: Cache, *, num_rows_max: int, num_waiting_max: int) -> None:
        self._cache = cache
        self.num_rows_max = num_rows_max
        self._num_waiting_max = num_waiting_max
        self.waiting: deque[Running] = deque()
        self.running: list[Running] = []

    def add(self, request: Request) -> None:
        """Queues a request. Raises `QueueFull`, or `ValueError` if it can never run."""
        if not self._cache.could_admit(request.length_max):
            raise too_long(request, self._cache.num_slots_max)
        require_place(request, self.waiting, self.running, self._num_waiting_max)
        self.waiting.append(Running.of(request))

    def admit(self) -> list[Running]:
        """Admits waiting requests in order while memory lasts, and returns them.

        A request whose prompt another sequence is computing waits for that result, and a row is
        kept free for it.
        """
        admitted: list[Running] = []
        deferred: list[Running] = []
        try:
            while self.waiting and len(self.running) + len(deferred) < self.num_rows_max:
                candidate = self.waiting[0]
                twin = self._twin(candidate)
                if self._is_being_prefilled(candidate, twin):
                    deferred.append(self.waiting.popleft())
                    continue
                num_held = self._cache.admit(candidate.reusable, candidate.length_wanted, twin)
                if num_held is None:
                    break
                candidate.num_held = num_held
                candidate.length_reserved = candidate.length_wanted
                candidate.num_reused = min(num_held, len(candidate.request.prompt) - 1)
                self.running.append(self.waiting.popleft())
                admitted.append(candidate)
        finally:  # also if memory runs out
            self.waiting.extendleft(reversed(deferred))
        return admitted

    def renew(self) -> list[Running]:
        """Reserves the next slice for each sequence that has used up its reservation.

        If other requests are waiting or memory is short, the sequence goes to the end of the queue
        instead. Returns the requeued sequences.
        """
        has_waiting = bool(self.waiting)
        requeued = []
        for row, running in reversed(list(enumerate(self.running))):
            only_scores = not running.num_left
            if only_scores or len(running.tokens) < running.length_reserved:
                continue
            if not has_waiting and self._cache.extend(row, running.length_wanted):
                running.length_reserved = running.length_wanted
                continue
            self.finish(running.request.id)
            running.num_held = 0
            running.is_stale = False
            self.waiting.append(running)
            requeued.append(running)
        return requeued

    def finish(self, request_id: str) -> Running:
        """Ends a running request, caches its prefix, and frees its row."""
        row = self._row(request_id)
        assert row is not None
        ended = self.running[row]
        self.keep(row)
        self._release(row, () if ended.is_stale else ended.tokens[: ended.num_held])
        return ended

    def keep(self, row: int) -> None:
        """Copies the row into the prefix cache, unless earlier weights computed part of it."""
        running = self.running[row]
        if not running.is_stale:
            self._cache.keep(row, running.tokens[: running.num_held])

    def remove(self, request_id: str) -> bool:
        """Drops a waiting or running request, and frees its row. Returns False if it is unknown."""
        row = self._row(request_id)
        if row is not None:
            self._release(row)
            return True
        known = len(self.waiting)
        self.waiting = deque(w for w in self.waiting if w.request.id != request_id)
        return len(self.waiting) < known

    def recompute(self) -> None:
        """Invalidates all rows, so that running sequences are prefilled again."""
        for running in self.running:
            running.num_held = 0

    def preempt(self) -> None:
        """Empties the cache. The running sequences wait again, first in line."""
        self.recompute()
        self.waiting.extendleft(reversed(self.running))
        self.running.clear()
        self._cache.clear()

    def _twin(self, candidate: Running) -> int | None:
        """Returns the first row whose prompt equals the candidate's reusable tokens, if any."""
        prompt = tuple(candidate.reusable)
        fresh = ((i, running) for i, running in enumerate(self.running) if not running.is_stale)
        rows = (i for i, running in fresh if running.request.prompt == prompt)
        return next(rows, None) if self._cache.reuses else None

    def _is_being_prefilled(self, candidate: Running, twin: int | None) -> bool:
        """Returns whether a running sequence is about to compute an uncached part of this prompt.

        The first trajectory of a group thus computes the shared prompt, and the others copy it.
        """
        tokens = candidate.reusable
        if twin is not None:
            return self.running[twin].num_held < len(tokens) - 1
        stored = self._cache.prefixes.num_matched(tokens[:-1])
        next_block = tokens[: stored + BLOCK_TOKENS]
        return len(next_block) < len(tokens) and any(
            running.num_pending > 1 and running.tokens[: len(next_block)] == next_block
            for running in self.running
        )

    def _row(self, request_id: str) -> int | None:
        return next((i for i, r in enumerate(self.running) if r.request.id == request_id), None)

    def _release(self, row: int, reusable: Sequence[int] = ()) -> None:
        last = self.running.pop()
        self._cache.release(row, last.num_held, reusable)
        if row < len(self.running):
            self.running[row] = last


def require_place(
    request: Request,
    waiting: Collection[Running],
    running: Iterable[Running],
    num_waiting_max: int,
) -> None:
    """Raises `QueueFull` if the queue is full, or ValueError if the request's id is in use."""
    if any(known.request.id == request.id for known in chain(waiting, running)):
        raise ValueError(f"request {request.id!r} is here already; give each its own id")
    if len(waiting) >= num_waiting_max:
        raise QueueFull(
            f"{len(waiting)} requests wait, at most {num_waiting_max} may; ask again later"
        )


def too_long(request: Request, cache_tokens: int) -> ValueError:
    """Returns the error for a request that exceeds the whole cache."""
    return ValueError(
        f"request {request.id!r} may need {request.length_max} tokens of cache, which holds"
        f" {cache_tokens}; shorten it or give the cache more memory"
    )
