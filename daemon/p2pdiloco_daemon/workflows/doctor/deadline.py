"""Puts a time limit on a blocking call that has none of its own, such as a DNS lookup."""

import threading
from collections.abc import Callable
from concurrent.futures import Future

DISK_S = 30.0
"""The time limit for disk access. A sleeping disk spins up in ten seconds."""


def within[T](timeout_s: float, call: Callable[[], T]) -> T:
    """Returns the result of `call`, or raises TimeoutError after `timeout_s`.

    The call runs in a daemon thread which, unlike an executor's, does not delay the exit.
    """
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as error:  # It is raised again in the caller.
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result.result(timeout_s)
