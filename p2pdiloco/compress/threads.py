"""Spreads the pieces of a vector over several cores.

numpy, zstd and BLAKE3 release the GIL. The pieces are fixed, and their results are combined in
order, so no result depends on the number of threads. The library starts no thread itself.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from typing import TypeVar

import numpy as np

T = TypeVar("T")
R = TypeVar("R")

HELPERS_MAX = 4
"""The most threads that work on one vector. Each holds a few MB, and needs the GIL between two
operations."""

_helpers: ContextVar[Executor | None] = ContextVar("helpers", default=None)


def use_helpers(helpers: Executor | None) -> None:
    """Makes `ordered_map` use these threads whenever the current thread calls it."""
    _helpers.set(helpers)


def ordered_map(function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Works like `map`, but runs a few items ahead if the calling thread has helpers."""
    helpers = _helpers.get()
    if helpers is None:
        yield from map(function, items)
        return
    float_errors = np.geterr()

    def call(item: T) -> R:
        with np.errstate(**float_errors):
            return function(item)

    running: deque[Future[R]] = deque()
    for item in items:
        running.append(helpers.submit(call, item))
        if len(running) > HELPERS_MAX:
            yield running.popleft().result()
    while running:
        yield running.popleft().result()
