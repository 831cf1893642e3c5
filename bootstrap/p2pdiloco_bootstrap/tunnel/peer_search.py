"""Asks one relay whether peers are there, before iroh dials them.

iroh sends each packet of a handshake to every relay at which it has dialed that peer. A dial of an
absent peer at four relays thus costs 160 kB, where four probes cost 6. And the packets for a dead
relay fill a queue that stops the traffic to all others.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import iroh

from p2pdiloco_bootstrap.tunnel.messages import DIAL_TIMEOUT_S
from p2pdiloco_bootstrap.tunnel.overhead import Overhead
from p2pdiloco_bootstrap.tunnel.relay_client import RelayClient, RelayError, relay_client

IDLE_S = 55.0
"""The connection is closed after this long without a probe. It outlasts the pause between dials."""


class PeerSearch:
    """Sends the probes of all dials over one connection. It works only while `run` is running."""

    def __init__(self, url: str, overhead: Overhead, on_failure: Callable[[str], None]) -> None:
        """Takes `on_failure`, which is called with the `url` whenever a connection fails."""
        self._url = url
        self._overhead = overhead
        self._on_failure = on_failure
        self._secret = iroh.SecretKey.generate()
        self._answers: dict[str, asyncio.Event] = {}
        self._unsent: set[str] = set()
        self._has_unsent = asyncio.Event()
        self._has_echo = asyncio.Event()

    @contextmanager
    def listening_for(self, key: str) -> Iterator[asyncio.Event]:
        """Yields an event that an answer from `key` sets. A key has one listener at a time."""
        self._answers[key] = asyncio.Event()
        try:
            yield self._answers[key]
        finally:
            del self._answers[key]
            self._unsent.discard(key)

    def probe(self, key: str) -> None:
        self._unsent.add(key)
        self._has_unsent.set()

    async def run(self) -> None:
        """Connects whenever there is a new probe and no connection."""
        while await self._has_unsent.wait():
            self._has_unsent.clear()
            try:
                await self._use_connection()
            except* RelayError, OSError:
                self._on_failure(self._url)

    async def _use_connection(self) -> None:
        async with (
            asyncio.timeout(DIAL_TIMEOUT_S) as login_timeout,
            relay_client(self._url, self._secret, self._overhead) as client,
            asyncio.TaskGroup() as tasks,
        ):
            login_timeout.reschedule(None)
            reading = tasks.create_task(self._read_answers(client), name="answers")
            await self._send_probes(client)
            while await self._wait_for_probes():
                await self._send_probes(client)
            reading.cancel()

    async def _send_probes(self, client: RelayClient) -> None:
        """Raises TimeoutError if a lost echo shows that the connection is dead."""
        self._has_unsent.clear()
        self._has_echo.clear()
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            while self._unsent:
                await client.send_probe(self._unsent.pop())
            await client.send_echo()
            await self._has_echo.wait()

    async def _wait_for_probes(self) -> bool:
        """Returns whether there is a new probe within `IDLE_S`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(IDLE_S):
                await self._has_unsent.wait()
        return self._has_unsent.is_set()

    async def _read_answers(self, client: RelayClient) -> None:
        while True:
            sender = await client.next_sender()
            if sender == client.key:
                self._has_echo.set()
            elif sender in self._answers:
                self._answers[sender].set()
