"""Measures the round-trip time to each peer, so that timeouts can be extended for slow links."""

import asyncio
import logging
import statistics
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # a paused node has round trips in its traffic, and must not load hivemind
    from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient

logger = logging.getLogger(__name__)

PING_PROTOCOL = "/ipfs/ping/1.0.0"
PING = bytes(32)

ROUND_TRIP_MAX_S = 6.0
"""The longest round trip that counts: two links of 3 s, joined by a relay.

A peer cannot stretch its timeouts beyond that.
"""

TRIPS = 4
"""The round trips that a timeout allows for. A new stream takes two, and a lost packet two more."""

POLL_S = 1.0
"""A new connection is measured within this time."""
PERIOD_S = 30.0
"""Each connection is measured again after this time. A ping takes 400 bytes."""

SAMPLES = 10
"""The samples that are kept for each peer, which cover five minutes, since routes change."""

PINGS_MAX = 16
"""The most pings in flight."""

PEERS_MAX = 4096
"""The most peers remembered; those measured longest ago go first."""


class RoundTrips:
    """One node's recent round-trip times to its peers. They outlive a restart of p2pd."""

    def __init__(self) -> None:
        self._samples: OrderedDict[str, deque[float]] = OrderedDict()
        """Each peer's samples, newest first. The peer that was measured last is at the end."""
        self._unknown_s = 0.0
        """The round trip that is assumed for a peer without samples."""

    def to(self, peer: str) -> float:
        """Returns the longer of the last two round trips to the peer, which include time in queues.

        For an unmeasured peer it returns twice the recent median, as if that peer were behind a
        relay.
        """
        return max(islice(self._samples.get(peer, ()), 2), default=self._unknown_s)

    def least(self, peer: str) -> float:
        """Returns the shortest recent round trip, which is that of the path itself, or 0 if
        unknown."""
        return min(self._samples.get(peer, ()), default=0.0)

    def timeout_s(self, peer: str, base_s: float) -> float:
        """Extends a timeout that suits a fast link by the time that this peer's link takes."""
        return base_s + TRIPS * self.to(peer)

    def add(self, peer: str, seconds: float) -> None:
        samples = self._samples.pop(peer, None) or deque(maxlen=SAMPLES)
        samples.appendleft(min(seconds, ROUND_TRIP_MAX_S))
        self._samples[peer] = samples
        if len(self._samples) > PEERS_MAX:
            self._samples.popitem(last=False)
        recent = map(self.to, islice(reversed(self._samples), PINGS_MAX))
        self._unknown_s = min(2 * statistics.median_low(recent), ROUND_TRIP_MAX_S)

    async def ping(self, control: P2pdClient, peer: str, timeout_s: float) -> bool:
        """Returns whether the peer's p2pd answers, and takes the time as a sample."""
        now = asyncio.get_running_loop().time
        started = now()
        try:
            async with control.calling(peer, PING_PROTOCOL, PING, timeout_s) as reply:
                await reply.readexactly(len(PING))
        except OSError, EOFError:
            return False
        self.add(peer, now() - started)
        return True

    async def measure(self, control: P2pdClient, then: Callable[[Iterable[str]], None]) -> None:
        """Pings the connected peers until cancelled, and passes them to `then` at each poll."""
        now = asyncio.get_running_loop().time
        due_at: dict[str, float] = {}
        pinging: set[asyncio.Task[bool]] = set()
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(POLL_S)
                try:
                    due_at = {peer: due_at.get(peer, 0.0) for peer in await control.connections()}
                except OSError as error:  # p2pd hangs or is gone, which `Host.watch` reports.
                    logger.debug("cannot measure round trips: %s", error)
                    continue
                then(due_at)
                pinging = {task for task in pinging if not task.done()}
                most_overdue = sorted(due_at, key=due_at.__getitem__)[: PINGS_MAX - len(pinging)]
                for peer in most_overdue:
                    if due_at[peer] <= now():
                        due_at[peer] = now() + PERIOD_S
                        ping = self.ping(control, peer, TRIPS * ROUND_TRIP_MAX_S)
                        pinging.add(tasks.create_task(ping, name="ping"))
