"""Stands in for iroh's four public relays, inside a lab.

Each is the product's relay server on a port of one host, on plain HTTP and open to anybody. iroh
trusts no certificate that a lab could make, so a mirror takes the place of the real relays' address
discovery. A relay answers the pings of every fourth subnet sooner, so homes have different nearest
relays.
"""

import asyncio
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from typing import TYPE_CHECKING

from aiohttp import web
from aiohttp.typedefs import Handler

from benchmarks.harness.network.lab import Host
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.tunnel.relay_protocol import PING
from p2pdiloco_bootstrap.tunnel.relay_server import Outbox, RelayServer

if TYPE_CHECKING:
    import iroh

PORT = 3340
"""The TCP port of the first relay, which the others follow, and the UDP port of the mirror."""
NUM_RELAYS = 4
FARTHER_S = 0.08
"""A ping takes this much longer at the relays that are not the nearest."""
MIRROR = Identity.from_secret(bytes(range(32)))
"""The key is fixed, so that the relay keeps its URL over a restart."""

_FILTER = """
table inet relay{port} {{ chain input {{ type filter hook input priority 0; }}; }}
flush chain inet relay{port} input
add rule inet relay{port} input iifname eth0 tcp dport {port} {verdict}
"""

_PROBE_PADDING = bytes(1000)

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Fault(Enum):
    """A way in which one relay fails. Unless it has vanished, it still answers pings."""

    NONE = "none"
    REFUSES = "refuses"
    HANGS = "hangs"
    DROPS_DATAGRAMS = "drops-datagrams"
    ONLY_ECHOES = "only-echoes"
    VANISHES = "vanishes"
    # With the last two, a relay works for iroh, but not for the tunnel's own client.
    REFUSES_OUR_CLIENT = "refuses-our-client"
    DROPS_PROBES = "drops-probes"


class StandInRelay:
    """The relays' process on a public host of a lab."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.url = f"http://{host.address}:{PORT}/#{MIRROR.peer_id}"
        """The first relay, for a run with only one."""
        others = (f"http://{host.address}:{PORT + number}/" for number in range(1, NUM_RELAYS))
        self.urls = (self.url, *others)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Returns once the relays listen."""
        command = [*self.host.prefix, sys.executable, "-m", __name__]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._process.stdout
        assert self._process.stdout.readline(), "the relay did not start"

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.communicate()
            self._process = None

    def nearest_to(self, host: Host) -> str:
        return self.urls[_nearest_to(host.address)]

    def set_fault(self, url: str, fault: Fault) -> None:
        """Makes one relay fail from now on, or with `Fault.NONE` work again."""
        port = PORT + self.urls.index(url)
        rules = _FILTER.format(port=port, verdict="drop" if fault is Fault.VANISHES else "accept")
        subprocess.run([*self.host.prefix, "nft", "-f", "-"], input=rules.encode(), check=True)
        self._ask(port, f"fault/{fault.value}")

    def carried_bytes(self) -> int:
        """Returns the bytes that the relays have passed on since their start."""
        return sum(int(self._ask(PORT + number, "carried")) for number in range(NUM_RELAYS))

    def _ask(self, port: int, path: str) -> bytes:
        def ask() -> bytes:
            with _DIRECT.open(f"http://127.0.0.1:{port}/{path}", timeout=60) as response:
                return bytes(response.read())

        return self.host.call(ask)


@contextmanager
def running_stand_in(host: Host) -> Iterator[StandInRelay]:
    relay = StandInRelay(host)
    try:
        relay.start()
        yield relay
    finally:
        relay.kill()


class _FallibleRelay(RelayServer):
    """One of the relays, with routes by which the lab controls it."""

    def __init__(self, number: int) -> None:
        super().__init__(admits=lambda _peer: True)
        self._number = number
        self._fault = Fault.NONE

    def application(self) -> web.Application:
        app = super().application()
        app.middlewares.append(self._delay_or_fail)
        app.router.add_get("/carried", self._tell_carried)
        app.router.add_get("/fault/{name}", self._set_fault)
        return app

    @web.middleware
    async def _delay_or_fail(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path == "/ping" and _nearest_to(request.remote or "") != self._number:
            await asyncio.sleep(FARTHER_S)
        if request.path == "/relay" and self._fault is Fault.REFUSES:
            raise web.HTTPServiceUnavailable()
        if request.path == "/relay" and self._fault is Fault.HANGS:
            await asyncio.Event().wait()
        is_our_client = "aiohttp" in request.headers.get("User-Agent", "")
        if is_our_client and self._fault is Fault.REFUSES_OUR_CLIENT:
            raise web.HTTPForbidden()
        return await handler(request)

    def _route(self, frame: bytes, sender: bytes, senders_outbox: Outbox) -> None:
        if self._passes(frame, sender):
            super()._route(frame, sender, senders_outbox)

    def _passes(self, frame: bytes, sender: bytes) -> bool:
        is_ping = frame.startswith(PING)
        match self._fault:
            case Fault.DROPS_DATAGRAMS:
                return is_ping
            case Fault.ONLY_ECHOES:
                return is_ping or frame[1:].startswith(sender)
            case Fault.DROPS_PROBES:
                return not frame.endswith(_PROBE_PADDING)
        return self._fault in (Fault.NONE, Fault.REFUSES_OUR_CLIENT)

    async def _tell_carried(self, _request: web.Request) -> web.Response:
        return web.json_response(self.carried_bytes)

    async def _set_fault(self, request: web.Request) -> web.Response:
        self._fault = Fault(request.match_info["name"])
        return web.Response()


def _nearest_to(address: str) -> int:
    return int(address.split(".")[2]) % NUM_RELAYS


async def _serve() -> None:
    for number in range(NUM_RELAYS):
        app = _FallibleRelay(number).application()
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "0.0.0.0", PORT + number).start()
    async with asyncio.TaskGroup() as tasks:
        mirroring = tasks.create_task(_mirror())
        await asyncio.to_thread(sys.stdin.read)
        mirroring.cancel()


async def _mirror() -> None:
    # These are imported late, so that only a process inside the lab loads iroh.
    from p2pdiloco_bootstrap.tunnel import binding, mirror

    endpoint = await binding.bind_endpoint(MIRROR.secret, "0.0.0.0", PORT)
    print("ready", flush=True)

    async def answer(incoming: iroh.Incoming) -> None:
        with suppress(*binding.FAILURES):
            async with asyncio.timeout(mirror.TIMEOUT_S):
                await mirror.answer(await (await incoming.accept()).connect())

    async with asyncio.TaskGroup() as tasks:
        while incoming := await endpoint.accept_next():
            tasks.create_task(answer(incoming))


if __name__ == "__main__":
    asyncio.run(_serve())
