"""Imports a slow module on the main thread, while a helper thread keeps the event loop running.

A process that forks must import torch on the thread that forks. The import gives that thread memory
in MKL, and a thread with such memory takes all of MKL's locks when it exits. Before Python 3.13,
`Thread.join` returns before those locks are released. A fork at that moment copies the held locks,
and the child spins forever in its first matrix product.
"""

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager

from p2pdiloco_daemon.system.lasting_import import import_lasting


class MainThreadImport:
    """Imports one module on the main thread, when the coroutine given to `run` awaits `perform`."""

    def __init__(self, module: str) -> None:
        self._module = module
        self._requested = asyncio.Event()
        self._finished = asyncio.Event()

    @property
    def is_under_way(self) -> bool:
        """Whether the import is running.

        The loop may then be on the helper thread, where it cannot change signal handlers.
        """
        return self._requested.is_set() and not self._finished.is_set()

    async def perform(self) -> None:
        """Waits until the module is imported. Cancelling the wait does not stop the import."""
        self._requested.set()
        await self._finished.wait()

    def run[T](self, work: Coroutine[None, None, T]) -> T:
        """Runs `work` as `asyncio.run` does.

        If the import fails, `work` is cancelled and the import's error is raised.
        """
        with asyncio.Runner() as runner:
            loop = runner.get_loop()
            working = loop.create_task(work)
            requested = loop.create_task(self._requested.wait())
            either = asyncio.wait((working, requested), return_when=asyncio.FIRST_COMPLETED)
            loop.run_until_complete(either)
            if not working.done():
                with _running_in_thread(loop):
                    import_lasting(self._module)
                self._finished.set()
            return loop.run_until_complete(working)


@contextmanager
def _running_in_thread(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    thread = threading.Thread(target=loop.run_forever, name="event loop during an import")
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
