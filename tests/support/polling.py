"""Waits for work that runs on real sockets or threads, which a virtual clock cannot follow."""

import asyncio
from collections.abc import Callable

PATIENCE_S = 60.0
POLL_S = 0.001


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not holds():  # noqa: ASYNC110 (the condition has no event)
            await asyncio.sleep(POLL_S)
