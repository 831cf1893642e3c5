"""Learns an endpoint's outer address from a *mirror*, a tunnel that can be dialed over UDP.

Hole punching needs that address. A standard relay reports it too, but only if the relay has a
certificate from a public authority, which a relay at home does not have.
"""

import asyncio
import ipaddress
import socket
from contextlib import suppress

import iroh

from p2pdiloco_bootstrap.tunnel.binding import (
    FAILURES,
    MIRROR_PROTOCOL,
    endpoint_id,
    socket_address,
    traffic_of,
)
from p2pdiloco_bootstrap.tunnel.messages import Configure
from p2pdiloco_bootstrap.tunnel.overhead import FAILED_HANDSHAKE_BYTES, Overhead

PERIOD_S = 20.0
"""How often the mirrors are asked, as in iroh. Nothing else reveals a router's new address."""

IDLE_PERIOD_S = 300.0
"""The period while there is no link, and so no hole to punch. Each call sends about 8 kB."""

RETRY_S = 1.0
"""The first pause after no mirror has answered. It doubles up to the period."""

TIMEOUT_S = 4.0
"""The time limit for asking a mirror, which takes two round trips."""

ADDRESS_BYTES_MAX = 64


class OuterAddresses:
    """Keeps an endpoint's outer addresses current."""

    def __init__(self, endpoint: iroh.Endpoint, port: int, overhead: Overhead) -> None:
        self._endpoint = endpoint
        self._port = port
        self._overhead = overhead
        self._settings = Configure()
        self._has_changed = asyncio.Event()
        self._has_links = False
        self._added: set[str] = set()

    def configure(self, settings: Configure) -> None:
        before = self._settings
        self._settings = settings
        if (settings.mirrors, settings.outer_hosts) != (before.mirrors, before.outer_hosts):
            self._has_changed.set()

    def note_links(self, has_links: bool) -> None:
        """Has the mirrors asked at once when a first link needs our address."""
        if has_links and not self._has_links:
            self._has_changed.set()
        self._has_links = has_links

    async def keep_current(self) -> None:
        retry_s = RETRY_S
        while True:
            self._has_changed.clear()
            found = await self._find()
            if found:  # While no mirror answers, the last addresses are the best guess.
                await self._replace(found)
            period_s = PERIOD_S if self._has_links else IDLE_PERIOD_S
            with suppress(TimeoutError):
                async with asyncio.timeout(period_s if found else retry_s):
                    await self._has_changed.wait()
            is_failing = not found and not self._has_changed.is_set()
            retry_s = min(2 * retry_s, period_s) if is_failing else RETRY_S

    async def _find(self) -> set[str]:
        async with asyncio.TaskGroup() as tasks:
            asked = [tasks.create_task(self._ask(*mirror)) for mirror in self._settings.mirrors]
            asked += [tasks.create_task(self._guess(host)) for host in self._settings.outer_hosts]
        return set(filter(None, (task.result() for task in asked)))

    async def _replace(self, found: set[str]) -> None:
        for address in self._added - found:
            await self._endpoint.remove_external_addr(address)
        for address in found - self._added:
            await self._endpoint.add_external_addr(address)
        self._added = found

    async def _ask(self, key: str, host: str, port: str) -> str | None:
        """Returns our outer address as one mirror sees it, or None if that fails."""
        with suppress(*FAILURES, ValueError):
            async with asyncio.timeout(TIMEOUT_S):
                where = socket_address(await _resolve(host), int(port))
                mirror = iroh.EndpointAddr(endpoint_id(key), None, [where])
                connection = await self._connect(mirror)
                try:
                    stream = await connection.accept_uni()
                    return _checked((await stream.read_to_end(ADDRESS_BYTES_MAX)).decode())
                finally:
                    connection.close(0, b"")
                    self._overhead.add(traffic_of(connection))
        return None

    async def _connect(self, mirror: iroh.EndpointAddr) -> iroh.Connection:
        try:
            return await self._endpoint.connect(mirror, MIRROR_PROTOCOL)
        except (*FAILURES, asyncio.CancelledError):
            self._overhead.add(FAILED_HANDSHAKE_BYTES)
            raise

    async def _guess(self, host: str) -> str | None:
        """Guesses our outer address, assuming that the router at `host` keeps our port, as many
        do."""
        with suppress(OSError, ValueError):
            async with asyncio.timeout(TIMEOUT_S):
                return _checked(socket_address(await _resolve(host), self._port))
        return None


async def answer(connection: iroh.Connection) -> None:
    """Tells a caller where its packets come from. The caller sets the timeout."""
    seen = next((path.remote_addr for path in connection.paths() if path.is_ip), "")
    stream = await connection.open_uni()
    await stream.write_all(seen.encode())
    await stream.finish()
    await connection.closed()  # Dropping the connection now would lose the answer.


def is_outer(address: str) -> bool:
    """Returns whether HOST:PORT is an address on the internet."""
    return ipaddress.ip_address(address.rpartition(":")[0].strip("[]")).is_global


def _checked(address: str) -> str | None:
    """Returns a mirror's answer if it is an outer address. Raises ValueError for garbage."""
    host, _, port = address.rpartition(":")
    if not 0 < int(port) < 1 << 16 or "%" in host or not is_outer(address):
        return None
    return socket_address(str(ipaddress.ip_address(host.strip("[]"))), int(port))


async def _resolve(host: str) -> str:
    """Resolves a name to one IP address, preferring IPv4, since that is where NATs hide
    addresses."""
    found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_DGRAM)
    best = min(found, key=lambda each: each[0] != socket.AF_INET)
    return str(best[4][0])
