"""Handles the requests to stop: Ctrl-C, SIGTERM, a hangup, and the supervisor's exit."""

import asyncio
import logging
import signal
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial

logger = logging.getLogger(__name__)


@contextmanager
def stop_signals(supervisor_fd: int | None = None) -> Iterator[asyncio.Event]:
    """Yields an event that the first stop signal sets. A second signal cancels the running task.

    `supervisor_fd` is the read end of a pipe that nobody writes to. It reaches EOF however the
    supervisor exits, and that sets the event too.
    """
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task

    def on_signal() -> None:
        if stop.is_set():
            task.cancel()
        stop.set()

    def on_supervisor_gone() -> None:
        assert supervisor_fd is not None
        loop.remove_reader(supervisor_fd)
        logger.warning("the process that started this one is gone")
        stop.set()

    if supervisor_fd is not None:
        loop.add_reader(supervisor_fd, on_supervisor_gone)
    try:
        with calling_on_signals(on_signal):
            yield stop
    except asyncio.CancelledError:
        if not stop.is_set():
            raise
        logger.warning("stopped at once")
    finally:
        if supervisor_fd is not None:
            loop.remove_reader(supervisor_fd)


@contextmanager
def calling_on_signals(on_signal: Callable[[], None]) -> Iterator[None]:
    """Calls `on_signal` on the running loop for each request to stop."""
    loop = asyncio.get_running_loop()
    numbers = _numbers()
    handle = _handler(on_signal)
    before = {number: signal.getsignal(number) for number in numbers}
    for number in numbers:
        loop.add_signal_handler(number, handle, number)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
    try:
        yield
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)
            # Process 1, as in a container, drops a signal that has no handler.
            signal.signal(number, before[number])


async def run_until(event: asyncio.Event, work: Coroutine[None, None, None]) -> None:
    """Runs `work` until `event` is set, and then cancels it and waits for it.

    A single error is raised by itself, without an ExceptionGroup.
    """
    try:
        async with asyncio.TaskGroup() as tasks:
            working = tasks.create_task(work, name="until stopped")
            await event.wait()
            working.cancel()
    except ExceptionGroup as group:
        error: Exception = group
        while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        raise error from error.__cause__


def hold_stop_signals() -> None:
    """Blocks the stop signals until the next `stop_signals`.

    They stay pending meanwhile, even through an exec and in process 1.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, _numbers())


@contextmanager
def interruptible() -> Iterator[None]:
    """Makes every stop signal raise KeyboardInterrupt, so that blocking work cleans up."""
    handle = _handler(partial(signal.default_int_handler, signal.SIGINT, None))
    before = {number: signal.signal(number, handle) for number in _numbers()}
    # `asyncio.run` looks for this handler.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _handler(on_signal: Callable[[], None]) -> Callable[..., None]:
    """Returns a signal handler that ignores a hangup unless it is the first signal.

    A closed window sends two hangups, one from the shell and one from the kernel. The second must
    not count as a request to stop at once.
    """
    is_first = True

    def handle(number: int, _frame: object = None) -> None:
        nonlocal is_first
        counts = is_first or number != signal.SIGHUP
        is_first = False
        if counts:
            on_signal()

    return handle


def _numbers() -> list[signal.Signals]:
    """Returns the stop signals. SIGHUP is left out if it is ignored, as under `nohup`."""
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # which `nohup` wants
        numbers.append(signal.SIGHUP)
    return numbers
