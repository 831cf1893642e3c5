"""An event loop without threads, whose clock jumps to the next timer.

A thread would finish before or after the loop's other callbacks as the machine's load has it, and
one seed would give many histories.
"""

import asyncio
import math
import selectors
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

TURNS_MAX = 100
"""A job waits for so many turns of a busy loop, which may be polling for its result."""


class _JumpingSelector(selectors.DefaultSelector):
    """Instead of waiting, it runs the oldest job of an executor, or adds the time to the clock."""

    def __init__(self) -> None:
        super().__init__()
        self.now, self._turns = 0.0, 0
        self.jobs: list[tuple[VirtualExecutor, Callable[[], None]]] = []

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = [] if timeout == 0 else super().select(0)
        self._turns += 1
        if (not ready and timeout != 0) or self._turns >= TURNS_MAX:
            self._turns = 0
            if self.run_job(lambda executor: not executor.is_stalled):
                return ready
        if not ready and timeout is None:
            raise RuntimeError("deadlock: everything waits and nothing is scheduled")
        if not ready and timeout is not None:
            self.now = math.nextafter(self.now + max(timeout, 0.0), math.inf)
        return ready

    def run_job(self, is_wanted: Callable[[VirtualExecutor], bool]) -> bool:
        """Returns whether there was one."""
        for index, (executor, job) in enumerate(self.jobs):
            if is_wanted(executor):
                del self.jobs[index]
                job()
                return True
        return False


class VirtualClockLoop(asyncio.SelectorEventLoop):
    """`time()` starts at 0 and is a hair later than the timer it jumped to. Sockets do not belong
    here."""

    def __init__(self) -> None:
        self.selector = _JumpingSelector()
        super().__init__(self.selector)
        self._clock_resolution = 0.0  # no timer fires a hair too early, to be set again for ever
        self._executor = VirtualExecutor(self)
        self.set_default_executor(self._executor)

    def time(self) -> float:
        return self.selector.now

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """asyncio's waits in a thread."""
        self._executor.shutdown()


class VirtualExecutor(ThreadPoolExecutor):
    """Its jobs take no time, and run in their order once the loop has nothing else to do."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(1)
        assert isinstance(loop, VirtualClockLoop)
        self._selector = loop.selector
        self.is_stalled = False
        """While it is set, the jobs wait as behind a slow disk."""

    def submit[**P, T](
        self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[T]:
        answer: Future[T] = Future()
        self._selector.jobs.append((self, partial(_run, answer, partial(call, *args, **kwargs))))
        return answer

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        while self._selector.run_job(lambda executor: executor is self):
            pass


def _run[T](answer: Future[T], call: Callable[[], T]) -> None:
    if answer.set_running_or_notify_cancel():
        try:
            answer.set_result(call())
        except Exception as error:
            answer.set_exception(error)


def run_virtual[T](main: Coroutine[Any, Any, T]) -> T:
    """As `asyncio.run`, in virtual time."""
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        return runner.run(main)
