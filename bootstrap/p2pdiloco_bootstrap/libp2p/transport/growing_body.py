"""A response body that is served while it is still being downloaded."""

import asyncio


class GrowingBody:
    """A buffer that one download fills from the start, while any number of readers follow.

    The download must call `end` when it is over. It has a deadline, so readers never wait for ever.
    """

    def __init__(self, num_bytes: int) -> None:
        self.data = bytearray(num_bytes)
        self.num_bytes = num_bytes
        self._num_arrived = 0
        self._has_ended = False
        self._changed = asyncio.Event()

    def grow_to(self, num_bytes: int) -> None:
        """Releases the first `num_bytes` of `data` to the readers."""
        self._num_arrived = max(self._num_arrived, num_bytes)
        self._changed.set()

    def end(self) -> None:
        """Tells the readers that nothing more will arrive."""
        self._has_ended = True
        self._changed.set()

    async def read(self, start: int, stop: int) -> memoryview:
        """Returns at least one byte from `start` on, or raises ConnectionError."""
        while self._num_arrived <= start:
            if self._has_ended:
                raise ConnectionError("the download that it was passed on from has failed")
            self._changed.clear()
            await self._changed.wait()
        return memoryview(self.data)[start : min(stop, self._num_arrived)]
