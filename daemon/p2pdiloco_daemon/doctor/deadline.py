"""Bounds a blocking call without a timeout of its own, such as a DNS lookup."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")

DISK_S = 30.0
"""A sleeping disk spins up in ten seconds."""


def within(timeout_s: float, call: Callable[[], T]) -> T:
    """Raises TimeoutError. Unlike an executor's, the thread does not delay the exit."""
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as error:  # the caller gets it
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result.result(timeout_s)
