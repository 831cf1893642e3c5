"""Sets the timeout of a score from measured times."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from p2pdiloco.errors import P2PDilocoError

LEAST_S = 600.0
MARGIN = 10
"""A process of low priority gets a tenth of a busy machine."""


class ScoreDeadline:
    """Allows `MARGIN` times the longest work so far, and twice as much after each miss."""

    def __init__(self, seconds: float = LEAST_S) -> None:
        self.seconds = seconds

    def measured(self, work_s: float) -> None:
        self.seconds = max(self.seconds, MARGIN * work_s)

    @asynccontextmanager
    async def applied(self) -> AsyncIterator[None]:
        """Times the block, and raises P2PDilocoError if it exceeds the deadline."""
        now, allowed_s = asyncio.get_running_loop().time, self.seconds
        started = now()
        try:
            async with asyncio.timeout(allowed_s):
                yield
        except TimeoutError:
            self.seconds = max(self.seconds, 2 * allowed_s)
            raise P2PDilocoError(
                f"no score came in {allowed_s:.0f} s, so the next may take {self.seconds:.0f} s"
            ) from None
        self.measured(now() - started)
