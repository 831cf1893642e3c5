"""Maps a function over batches on several cores, in forked copies of this process.

A copy has the function and its libraries already, so it starts in milliseconds and shares most of
its memory. Only a child process without an event loop may use this, and only for work without
torch. Outside Linux, where forking is unsafe, the tokenizer's own threads use the cores instead.
"""

import gc
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor
from itertools import chain, islice
from multiprocessing import get_context
from typing import Any, Self

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.system.processes.parent_death import bind_to

WORKERS_MAX = 16
"""The most workers. One process reads for all of them, and cannot keep more than these busy."""

ITEMS_BEFORE_FORK = 2
"""The items that this process does itself. Small data therefore starts no worker, and workers
inherit the function's caches."""


_function: Callable[[Any], Any]
"""In a worker, the function that it applies."""


class WorkerPool:
    """Uses up to `num_cores` cores. Its workers end with the block, or with this process."""

    def __init__(self, num_cores: int) -> None:
        self._num_cores = num_cores
        self._function: object = None
        self._executor: ProcessPoolExecutor | None = None

    def __enter__(self) -> Self:
        os.environ.setdefault("RAYON_NUM_THREADS", str(self._num_cores))  # of the tokenizer
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._stop()
        if isinstance(error, BrokenProcessPool):
            raise UserError(
                "a process that tokenizes was killed, perhaps for lack of memory; close other "
                "programs, or use fewer cores with --threads"
            ) from error

    def map[Item, Result](
        self, function: Callable[[Item], Result], items: Iterable[Item]
    ) -> Iterator[Result]:
        """Takes all items at once, and yields their results in order."""
        if self._num_cores == 1 or sys.platform != "linux":
            return map(function, list(items))
        items = iter(items)
        first: list[Result] = []
        if self._executor is None or function is not self._function:
            self._stop()
            os.environ["TOKENIZERS_PARALLELISM"] = "false"  # Its threads do not survive a fork.
            first = list(map(function, islice(items, ITEMS_BEFORE_FORK)))
            self._function = function
            num_workers = min(self._num_cores, WORKERS_MAX)
            self._executor = ProcessPoolExecutor(
                num_workers, get_context("fork"), _become_worker, (function, os.getpid())
            )
        return chain(first, self._executor.map(_apply, items))

    def _stop(self) -> None:
        if self._executor:
            self._executor.shutdown(cancel_futures=True)


def _become_worker(function: Callable[[Any], Any], parent: int) -> None:
    global _function
    _function = function
    gc.freeze()  # A collection would copy each page that it visits.
    if not bind_to(parent):
        os._exit(1)


def _apply(item: object) -> Any:
    return _function(item)
