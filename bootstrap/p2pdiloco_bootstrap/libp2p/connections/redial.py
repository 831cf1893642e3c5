"""Redials peers that a request could not reach, with exponential backoff.

This runs apart from the requests, which may end before a dial has failed. A peer that changed its
address or relay is found through its DHT record.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from p2pdiloco.display import short_id
from p2pdiloco.protocol.backoff import backoff_s

log = logging.getLogger(__name__)

PAUSE_S = (2.0, 60.0)
"""The first and the longest pause between two redials of one peer. The pause doubles."""

FORGET_S = 300.0
"""A peer's backoff is reset after this long without a failed request."""

HEALTHY_S = 10.0
"""The backoff of a peer that was reached again is reset after this long without a failure."""

PEERS_MAX = 256
"""The most peers tracked; further ones are not redialed."""

CONCURRENCY = 8
"""The most redials at once; each is a look-up of one key and a dial of some addresses."""


@dataclass(slots=True)
class _Retry:
    """The backoff of one peer. `found` says whether a redial has reached it."""

    next_at: float
    asked_at: float
    num_tries: int = 0
    found: bool = False


@dataclass(slots=True)
class Redialer:
    """Redials peers with `find`, which looks a peer up and dials it, or raises OSError."""

    find: Callable[[str], Awaitable[None]]
    _retries: dict[str, _Retry] = field(default_factory=dict)
    _sought: set[str] = field(default_factory=set)
    """The peers whose redial is queued or under way. On a slow link that outlasts the next
    pause."""
    _due: asyncio.Queue[str] = field(default_factory=lambda: asyncio.Queue(PEERS_MAX))

    def schedule(self, peer: str) -> None:
        """Queues a redial if one is due. A peer that connects but stays silent backs off too."""
        now = asyncio.get_running_loop().time()
        self._retries = {p: s for p, s in self._retries.items() if now < s.asked_at + FORGET_S}
        if peer not in self._retries and len(self._retries) >= PEERS_MAX:
            return
        known = self._retries.get(peer)
        if known and known.found and now > known.asked_at + HEALTHY_S:
            del self._retries[peer]
        retry = self._retries.setdefault(peer, _Retry(now, now))
        retry.asked_at = now
        if now >= retry.next_at and peer not in self._sought and not self._due.full():
            self._sought.add(peer)
            retry.num_tries += 1
            retry.next_at = now + backoff_s(PAUSE_S[0], retry.num_tries, PAUSE_S[1])
            self._due.put_nowait(peer)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(CONCURRENCY):
                tasks.create_task(self._work(), name=f"redial {number}")

    async def _work(self) -> None:
        while True:
            peer = await self._due.get()
            try:
                await self.find(peer)
            except OSError as error:
                log.debug("%s is not found: %s", peer, error)
            else:
                log.info("%s is found", short_id(peer))
                retry = self._retries.get(peer)
                if retry:
                    retry.found = True
            finally:
                self._sought.discard(peer)
