"""Helpers for asyncio: several kinds of wait, and a task that lasts as long as a block."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    suppress,
)

Waiting = Callable[[], AbstractContextManager[object]]
"""Gives blocking code the context in which to wait for another process."""


class Changes:
    """Wakes those who wait for a state. Unlike `asyncio.Condition`, plain functions can notify."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        self._event.set()
        self._event.clear()

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self._event.wait()


async def is_set_within(event: asyncio.Event, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


async def first_of(*waits: Coroutine[None, None, object]) -> None:
    """Runs the coroutines until the first one ends, and then cancels the others."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(wait) for wait in waits]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()


def in_background(
    work: Coroutine[None, None, None], name: str
) -> AbstractAsyncContextManager[None]:
    """Runs `work` during the block. If it fails, so does the block."""
    return all_in_background({name: work})


@asynccontextmanager
async def all_in_background(
    works: Mapping[str, Coroutine[None, None, None]],
) -> AsyncIterator[None]:
    """Runs each of `works`, under its name, during the block. If one fails, so does the block."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work, name=name) for name, work in works.items()]
        yield
        for task in tasks:
            task.cancel()


@asynccontextmanager
async def watching_with(
    watch: Coroutine[None, None, None], name: str, on_end: Callable[[], object]
) -> AsyncIterator[None]:
    """Runs `watch` during the block, and calls `on_end` when it ends.

    Unlike with `in_background`, its error does not cancel the block, which can thus stop in order.
    The error is raised when the block is left.
    """
    task = asyncio.create_task(watch, name=name)
    task.add_done_callback(lambda _: on_end())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
