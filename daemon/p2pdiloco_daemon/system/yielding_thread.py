"""The daemon's worker thread, whose jobs can pause while the rollout worker answers a request.

A lower priority would not do. Linux may schedule by session, in which case a thread's niceness does
not count against a child. Nor can an unprivileged thread regain its priority as a deadline nears.
"""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace

from p2pdiloco.compress.yield_points import on_yield
from p2pdiloco.pacing.pauses import PauseAllowance, PauseLog

PAUSE_S = 0.01
"""A paused job checks this often whether to go on, so that it uses the gaps between answers."""


class YieldingThread(ThreadPoolExecutor):
    """Runs jobs in order.

    A job pauses at each call of `yield_point` in its work, while `should_yield` returns True.
    The *allowance* limits these pauses to what the rounds can afford.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        super().__init__(1, "worker", initializer=lambda: on_yield.set(self._pause))
        self.should_yield: Callable[[], bool] = lambda: False
        """Returns whether other work needs the core. It is called in the thread."""
        self.is_paused = False
        self._clock = clock
        self._sleep = sleep
        self._allowance: PauseAllowance | None = None
        self._log = PauseLog()
        self._queued_at: dict[object, float] = {}
        """When each job that has not begun was submitted."""

    @property
    def paused_s(self) -> float:
        """The length of all pauses so far."""
        return self._log.total_s

    def allow(self, allowance: PauseAllowance | None, now: float) -> None:
        """Replaces the allowance, and converts its times from the clock that now reads `now`."""
        offset_s = self._clock() - now
        if allowance:
            allowance = replace(
                allowance, since=allowance.since + offset_s, deadline=allowance.deadline + offset_s
            )
        self._allowance = allowance

    def submit[**P, T](
        self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[T]:
        key = object()

        def timed() -> T:
            del self._queued_at[key]
            started = self._working_time()
            try:
                return call(*args, **kwargs)
            finally:
                self._log.add_job(self._working_time() - started)

        self._queued_at[key] = self._clock()
        future = super().submit(timed)
        future.add_done_callback(lambda _: self._queued_at.pop(key, None))  # It may be cancelled.
        return future

    def _working_time(self) -> float:
        """Reads a clock that stands still during pauses."""
        return self._clock() - self.paused_s

    def _pause(self) -> None:
        while self.should_yield():
            now = self._clock()
            # The event loop may add a job meanwhile, hence the copy.
            queued_s = now - min(self._queued_at.copy().values(), default=now)
            if not self._log.may_pause(self._allowance, now, queued_s):
                break
            self.is_paused = True
            self._sleep(PAUSE_S)
            self._log.add_pause(now, self._clock())
        self.is_paused = False
