"""Waits of asyncio that end at a timeout, or at the first of several things."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress


async def is_set_within(event: asyncio.Event, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


async def first_of(*waits: Coroutine[None, None, object]) -> None:
    """Returns when one has ended, and cancels the others."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(wait) for wait in waits]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
