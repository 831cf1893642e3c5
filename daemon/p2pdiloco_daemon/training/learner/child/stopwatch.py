"""Measures elapsed time, and the part of it spent waiting for a core."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

type Clock = Callable[[], float]
"""A clock in seconds."""


class Stopwatch:
    """Sums elapsed time, and the part in which this thread was runnable but had no core."""

    def __init__(self, clock: Clock, queued: Clock) -> None:
        self._clock = clock
        self._queued = queued
        self._spent_s = 0.0
        self._queued_s = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Adds the duration of the block to the sums."""
        started = self._clock()
        queued_before = self._queued()
        try:
            yield
        finally:
            self._spent_s = self._spent_s + self._clock() - started
            self._queued_s = self._queued_s + self._queued() - queued_before

    def take(self) -> tuple[float, float]:
        """Returns both sums in seconds and resets them."""
        sums = self._spent_s, self._queued_s
        self._spent_s = 0.0
        self._queued_s = 0.0
        return sums


def queued_clock() -> Clock:
    """Returns a clock of the time that the calling thread has waited for a core.

    Only Linux reports that time. Elsewhere, the clock always reads 0.
    """
    try:
        fd = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return lambda: 0.0

    def queued_s() -> float:
        fields = os.pread(fd, 64, 0).split()
        queued_ns = int(fields[1])
        return queued_ns / 1e9

    return queued_s
