"""Asks one relay whether peers are there, before iroh dials them.

iroh sends each packet of a handshake to every relay at which it has dialed that peer. A dial of an
absent peer at four relays thus costs 160 kB, where four probes cost 6. And the packets for a dead
relay fill a queue that stops the traffic to all others.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import iroh

from p2pdiloco_bootstrap.tunnel.messages import DIAL_TIMEOUT_S
from p2pdiloco_bootstrap.tunnel.overhead import Overhead
from p2pdiloco_bootstrap.tunnel.relay_client import RelayClient, RelayError, relay_client

IDLE_S = 55.0
"""The connection is closed after this long without a probe. It outlasts the pause between dials."""


class PeerSearch:
    """Sends the probes of all dials over one connection. It works only while `run` is running."""

    def __init__(self, url: str, overhead: Overhead) -> None:
        self._url = url
        self._overhead = overhead
        self._secret = iroh.SecretKey.generate()
        self._answers: dict[str, asyncio.Event] = {}
        self._unsent: set[str] = set()
        self._has_unsent = asyncio.Event()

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
            except* (RelayError, OSError):
                pass  # The peers are not found here. It is the checks that judge the relay.

    async def _use_connection(self) -> None:
        async with (
            asyncio.timeout(DIAL_TIMEOUT_S) as login_timeout,
            relay_client(self._url, self._secret, self._overhead) as client,
            asyncio.TaskGroup() as tasks,
        ):
            login_timeout.reschedule(None)
            tasks.create_task(self._read_answers(client), name="answers")
            await self._send_probes(client)

    async def _send_probes(self, client: RelayClient) -> None:
        """Raises TimeoutError once the connection is idle, or a lost echo shows that it is dead."""
        while True:
            self._has_unsent.clear()
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                while self._unsent:
                    await client.send_probe(self._unsent.pop())
                with self.listening_for(client.key) as echo:
                    await client.send_echo()
                    await echo.wait()
            async with asyncio.timeout(IDLE_S):
                await self._has_unsent.wait()

    async def _read_answers(self, client: RelayClient) -> None:
        while True:
            sender = await client.next_sender()
            if sender in self._answers:
                self._answers[sender].set()
