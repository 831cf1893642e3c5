"""Measures the event loop's lag, which is how late a timer fires, and detects a suspend.

If the loop is very late although the process has used no CPU time, the loop was not blocked. The
machine has slept, or somebody has stopped the process. If the loop stays blocked, a `Watchdog`
thread logs the stacks.
"""

import asyncio
import logging
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from typing import Self

TICK_S = 0.2
"""The interval of the timer. Each tick wakes the daemon, which costs more than the tick itself. A
stall is measured up to one tick too short."""
WINDOW_TICKS = 300
"""The number of ticks over which the percentiles are taken, which is one minute's worth."""
STALL_S = 0.25
"""A loop that is blocked for longer is running work that belongs in a thread."""
SLEEP_S = 3.0
"""A sleep this long is reported, because peers have begun to suspect this node."""
WALL_JUMP_S = 60.0
"""A jump of the wall clock by this much counts as sleep too. WSL's clocks stand still while Windows
sleeps, and only this one is set afterwards. Its routine corrections are smaller."""
SLEEP_BUSY_MAX = 0.1
"""A delay counts as sleep only if the process has used less than this share of it as CPU time."""
WATCH_S = 1.0
WATCHES_MAX = 5
"""The stacks are logged if the loop makes no tick in this many polls of the watchdog. We count
polls, not seconds, so a process that was stopped does not trigger it."""

logger = logging.getLogger(__name__)


def time_with_sleep() -> float:
    """Returns monotonic seconds that, unlike Linux's usual ones, advance during a suspend."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class LagMonitor:
    """Measures the lag while `run` is running.

    After a suspend, `on_sleep` is called with the seconds that the node was asleep. `clock` must
    advance during a suspend, unlike the loop's own, and `busy` reads this process's CPU time.
    """

    def __init__(
        self,
        on_sleep: Callable[[float], object] = lambda seconds: None,
        clock: Callable[[], float] = time_with_sleep,
        busy: Callable[[], float] = time.process_time,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._on_sleep = on_sleep
        self._clock = clock
        self._busy = busy
        self._wall_clock = wall_clock
        self._late_s: deque[float] = deque(maxlen=WINDOW_TICKS)

    async def run(self) -> None:
        """Measures until it is cancelled."""
        loop = asyncio.get_running_loop()
        with Watchdog() as watchdog:
            while True:
                watchdog.ticks += 1
                due = loop.time() + TICK_S
                began = self._clock()
                wall_began = self._wall_clock()
                busy_began = self._busy()
                await asyncio.sleep(TICK_S)
                late_s = loop.time() - due
                away_s = self._clock() - began - TICK_S
                wall_s = self._wall_clock() - wall_began
                if wall_s >= WALL_JUMP_S:
                    away_s = max(away_s, wall_s - TICK_S)
                if away_s >= SLEEP_S and self._busy() - busy_began < SLEEP_BUSY_MAX * away_s:
                    self._on_sleep(away_s)
                    continue
                self._late_s.append(max(0.0, late_s))
                if late_s > STALL_S:
                    logger.warning("the event loop stood still for %.2f s", late_s)

    def percentile_ms(self, share: float) -> float:
        """Returns a percentile of the last minute's lag, or 0 before the first tick.

        `share` is between 0 and 1.
        """
        late = sorted(self._late_s)
        return 1000 * late[min(int(share * len(late)), len(late) - 1)] if late else 0.0


class Watchdog:
    """A thread that logs the stacks of all threads when `ticks` stops growing.

    faulthandler's watchdog is not used, because it reads the stacks while the other threads run.
    That can segfault a daemon that resumes after a SIGSTOP with its watchdog overdue.
    """

    def __init__(self) -> None:
        self.ticks = 0
        self._seen = -1
        self._num_stalled_polls = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def poll(self) -> str | None:
        """Polls `ticks`, and returns all stacks when it has stood still for `WATCHES_MAX` polls.

        The stacks are returned only once for each stall.
        """
        if self.ticks != self._seen:
            self._seen = self.ticks
            self._num_stalled_polls = 0
            return None
        self._num_stalled_polls += 1
        return _stacks() if self._num_stalled_polls == WATCHES_MAX else None

    def _watch(self) -> None:
        while not self._stop.wait(WATCH_S):
            stacks = self.poll()
            if stacks:
                seconds = WATCHES_MAX * WATCH_S
                logger.warning("the event loop has been blocked for %.0f s:\n%s", seconds, stacks)


def _stacks() -> str:
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return "\n".join(
        f"{names.get(ident, 'thread')}:\n{''.join(traceback.format_stack(frame))}"
        for ident, frame in sys._current_frames().items()
    )
