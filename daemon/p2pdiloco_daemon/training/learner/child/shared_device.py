"""Lets a learner and its rollout worker, two threads of one process, use their device in turns.

Only the thread that holds the device runs torch. The two therefore never race, although they share
the frozen base, torch's global settings and, on a Mac, a queue that is not thread-safe.

A thread holds the device except while it waits for something else. It also offers the device at
short intervals: the worker after each pass, and the learner after each layer. While both have work,
each gets half of the time: a thread that has waited for 0.3 s too long gets 0.3 s of *credit*, and
keeps the device until the other has waited that long.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from p2pdiloco_daemon.system.processes.watchdog import HEARTBEAT_S
from p2pdiloco_daemon.training.learner.child.control import Clock

CREDIT_S_MAX = 1.0
"""The longest turn that a thread earns by waiting. A merge may have to wait for that turn."""


def _nothing() -> None:
    pass


class SharedDevice:
    """The right to use the device. The thread that creates it holds it.

    The methods that wait call `beat` every few seconds meanwhile.
    """

    def __init__(
        self, clock: Clock = time.perf_counter, synchronize: Callable[[], None] = _nothing
    ) -> None:
        """`synchronize` waits for the work that is queued on the device."""
        self.is_learning = False
        """Whether the learner needs the memory of its passes."""
        self._on_learning_changed: Callable[[], None] = _nothing
        self._clock = clock
        self._synchronize = synchronize
        self._handed_over = threading.Condition()
        self._num_handovers = 0
        self._is_held = True
        self._wanted_since: float | None = None
        """When the other thread began to wait, if it does."""
        self._credit_s = 0.0
        """How long the holder may keep the other thread waiting, to make up for its own wait."""

    def set_learning(self, is_learning: bool) -> None:
        """Says whether the learner needs the memory of its passes.

        While it does not, the worker may borrow that memory. The worker's `following_learner`
        callback frees it before this call returns.
        """
        if is_learning != self.is_learning:
            self.is_learning = is_learning
            self._on_learning_changed()

    @contextmanager
    def following_learner(self, on_change: Callable[[], None]) -> Iterator[None]:
        """Calls `on_change` now, and in the learner's thread whenever `is_learning` changes."""
        self._on_learning_changed = on_change
        try:
            on_change()
            yield
        finally:
            self._on_learning_changed = _nothing

    @contextmanager
    def held(self, beat: Callable[[], None] = _nothing) -> Iterator[None]:
        """Holds the device during the block."""
        self._acquire(beat)
        try:
            yield
        finally:
            self._release()

    @contextmanager
    def released(self, beat: Callable[[], None] = _nothing) -> Iterator[None]:
        """Leaves the device to the other thread during the block, which must not run torch."""
        self._release()
        try:
            yield
        finally:
            self._acquire(beat)

    def offer(self, beat: Callable[[], None] = _nothing) -> None:
        """Gives the other thread a turn if it has been waiting for longer than our credit."""
        wanted_since = self._wanted_since
        if wanted_since is None:
            return
        # A GPU runs behind the host. Work that is still queued would count as the other's turn.
        self._synchronize()
        if self._clock() - wanted_since >= self._credit_s:
            self._release()
            self._acquire(beat)

    def _acquire(self, beat: Callable[[], None]) -> None:
        with self._handed_over:
            if not self._is_held:
                self._is_held = True
                return
            self._wanted_since = self._clock()
            before = self._num_handovers
        while not self._is_handed_over(before):
            with suppress(EOFError):  # The thread may end only once it has been handed the device.
                beat()

    def _is_handed_over(self, num_before: int) -> bool:
        with self._handed_over:
            return self._handed_over.wait_for(lambda: self._num_handovers > num_before, HEARTBEAT_S)

    def _release(self) -> None:
        """Frees the device, or hands it to the waiting thread, with credit for its excess wait."""
        with self._handed_over:
            if self._wanted_since is None:
                self._is_held = False
                self._credit_s = 0.0
                return
            waited_s = self._clock() - self._wanted_since
            self._credit_s = min(max(0.0, waited_s - self._credit_s), CREDIT_S_MAX)
            self._wanted_since = None
            self._num_handovers += 1
            self._handed_over.notify()
