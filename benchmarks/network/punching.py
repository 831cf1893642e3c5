"""Does QUIC connect more homes directly than TCP alone, and what does it cost?

    python -m benchmarks.network.punching [CASE ...]

Bare hosts with the default settings run each case twice: as shipped, and listening for QUIC on the
same port number as well. In the first two cases, six homes have ordinary NATs (Linux masquerading)
and the round trip is 40 ms. Every home sends each other one a request every 10 s. After 3 minutes
the pairs with a direct connection are counted. Pairs share homes, so they are not independent.
A pair counts as "none" if it has no connection just then, as after one is closed for a new punch.

Then each pair that is still relayed dials in turns, once, which the product does not do: one home
dials the address at which the relay sees the other, and 20 s later the other dials back. By then
the first dial has ended, and the NAT still has its mapping.

one-relay       nobody but the relay can be dialed
four-dialable   the relay and three members can be dialed; two more homes have symmetric NATs
cpu             the CPU time of both p2pd for 100 MB on an unshaped link, three times
slow            downloads of three pairs for a minute, at 1.5 s of round trip and 2 % loss each way
slow-reno       the same where TCP backs off at each loss too, instead of the machine's default
"""

from p2pdiloco_bootstrap.libp2p.without_torch import leave_out_torch

if __name__ == "__main__":
    leave_out_torch()

import argparse
import asyncio
import json
import random
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import combinations, permutations, product
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
from aiohttp import ClientError, web

from benchmarks.harness.network import lab
from benchmarks.harness.network.gates import member_gate
from benchmarks.harness.reporting import RESULTS, Settings, machine, read_json, table, write
from p2pdiloco_bootstrap.libp2p import host as host_module
from p2pdiloco_bootstrap.libp2p import interfaces
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.p2pd import p2pd
from p2pdiloco_bootstrap.libp2p.traffic.tcp_meter import TcpMeter
from p2pdiloco_bootstrap.libp2p.transport.serving import new_application
from p2pdiloco_bootstrap.libp2p.transport.streams import peer_url
from p2pdiloco_bootstrap.membership import addresses as multiaddrs

Figures = dict[str, Any]
Start = Callable[..., Awaitable[Host]]

ARMS = ("tcp", "tcp+quic")
NUM_HOMES, ROUND_TRIP_S, PUNCHING_S, REQUEST_S, TURN_S = 6, 0.04, 180.0, 10.0, 20.0
SLOW_ROUND_TRIP_S, SLOW_LOSS, SLOW_S = 1.5, 0.02, 60.0
PATIENCE_S = 120.0
MEGABYTE = random.Random(0).randbytes(10**6)

_place: ContextVar[lab.Host] = ContextVar("place")


async def punch(net: lab.Lab, start: Start, num_members: int, num_symmetric: int) -> Figures:
    town = net.public("relay")
    places = (
        [net.public(f"member-{n}") for n in range(num_members)],
        [net.behind_nat(f"home-{n}") for n in range(NUM_HOMES)],
        [net.behind_nat(f"symmetric-{n}", symmetric=True) for n in range(num_symmetric)],
    )
    net.impair(ROUND_TRIP_S)
    relay = await start(town, reachability="public")
    entry = tuple(await relay.addresses())
    members, ordinary, symmetric = [
        [await start(place, bootstraps=entry) for place in group] for group in places
    ]
    homes = ordinary + symmetric
    for home, member in product(homes, members):
        await home.connect(member.peer_id, await member.addresses())
    ends_at = time.monotonic() + PUNCHING_S
    while time.monotonic() < ends_at:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.sleep(REQUEST_S))
            for one, other in permutations(homes, 2):
                tasks.create_task(_download(one, other, 0, REQUEST_S))
    kinds = {
        "ordinary": list(combinations(ordinary, 2)),
        "one_symmetric": list(product(ordinary, symmetric)),
    }
    found = {f"{kind}_pairs": await _links(pairs) for kind, pairs in kinds.items() if pairs}
    seen_at = await relay.connections()
    async with asyncio.TaskGroup() as tasks:
        for one, other in combinations(homes, 2):
            tasks.create_task(_dial_in_turns(one, other, seen_at))
    return found | {
        f"{kind}_pairs_after_turns": await _links(pairs) for kind, pairs in kinds.items() if pairs
    }


async def cpu(net: lab.Lab, start: Start) -> Figures:
    place = net.public("sender")
    sender, receiver = await start(place), await start(net.public("receiver"))
    await _connect(receiver, sender)
    daemons = [psutil.Process(host.daemon_pid) for host in (sender, receiver)]
    meter, costs = TcpMeter(sender.daemon_pid), []
    for _ in range(3):
        before = sum(sum(daemon.cpu_times()[:2]) for daemon in daemons)
        assert await _download(receiver, sender, 100, PATIENCE_S) == 10**8
        costs.append(round(sum(sum(daemon.cpu_times()[:2]) for daemon in daemons) - before, 2))
    return {
        "pairs": await _links([(receiver, sender)]),
        "cpu_s_per_100_MB": costs,
        "MB_metered_of_300": round(place.call(meter.read).sent_bytes / 1e6),
    }


async def slow(net: lab.Lab, start: Start, algorithm: str | None = None) -> Figures:
    places = [net.public(f"host-{n}") for n in range(6)]
    for place in places if algorithm else ():
        place.congestion_control(algorithm)
    net.impair(SLOW_ROUND_TRIP_S, SLOW_LOSS)
    hosts = [await start(place) for place in places]
    pairs = list(zip(hosts[::2], hosts[1::2], strict=True))
    await asyncio.gather(*(_connect(*pair) for pair in pairs))
    sizes = await asyncio.gather(*(_download(*pair, 100, SLOW_S) for pair in pairs))
    return {
        "pairs": await _links(pairs),
        "kB_per_s": [round(size / SLOW_S / 1e3, 1) for size in sizes],
        "tcp_congestion_control": places[0].congestion_control(),
    }


CASES: dict[str, Callable[[lab.Lab, Start], Awaitable[Figures]]] = {
    "one-relay": partial(punch, num_members=0, num_symmetric=0),
    "four-dialable": partial(punch, num_members=3, num_symmetric=2),
    "cpu": cpu,
    "slow": slow,
    "slow-reno": partial(slow, algorithm="reno"),
}


async def _link(one: Host, other: Host) -> str:
    found = (await one.connections()).get(other.peer_id, ())
    if direct := [address for address in found if not multiaddrs.is_relayed(address)]:
        return "direct quic" if any("/quic" in address for address in direct) else "direct tcp"
    return "relayed" if found else "none"


async def _links(pairs: Sequence[tuple[Host, Host]]) -> dict[str, int]:
    return dict(sorted(Counter([await _link(*pair) for pair in pairs]).items()))


async def _dial_in_turns(one: Host, other: Host, seen_at: dict[str, tuple[str, ...]]) -> None:
    """The first dial fails, but opens the dialer's NAT for the second."""
    for host, peer, pause_s in ((one, other, TURN_S), (other, one, 2.0)):
        if (await _link(host, peer)).startswith("direct"):
            return
        await host._control.disconnect(peer.peer_id)
        with suppress(ConnectionError):
            await host.connect(peer.peer_id, (*seen_at[peer.peer_id], *peer.last_addresses))
        await asyncio.sleep(pause_s)


async def _connect(host: Host, other: Host) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while await _link(host, other) == "none":
            with suppress(ConnectionError):
                await host.connect(other.peer_id, await other.addresses())
            await asyncio.sleep(1)


async def _download(host: Host, other: Host, megabytes: int, timeout_s: float) -> int:
    """Returns the bytes that arrived in time."""
    num_bytes = 0
    with suppress(ClientError, TimeoutError):
        async with (
            asyncio.timeout(timeout_s),
            host.session().get(peer_url(other.peer_id, f"/{megabytes}")) as response,
        ):
            async for piece in response.content.iter_any():
                num_bytes += len(piece)
    return num_bytes


async def _serve(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    with suppress(ConnectionError):
        await response.prepare(request)
        for _ in range(int(request.match_info["megabytes"])):
            await response.write(MEGABYTE)
    return response


@asynccontextmanager
async def _running(place: lab.Host, **options: Any) -> AsyncIterator[Host]:
    _place.set(place)
    app = new_application(1000)
    app.router.add_get("/{megabytes}", _serve)
    with tempfile.TemporaryDirectory() as folder:
        chosen = HostOptions(
            identity_path=Path(folder, "key"),
            gate=member_gate(Path(folder, "key")),
            listen=("0.0.0.0", 8600),
            **options,
        )
        async with open_host(chosen) as host, host.serving(app):
            host.consult(discovery := Discovery(host, "run"))
            announcing = asyncio.create_task(discovery.keep_announced())
            try:
                yield host
            finally:
                announcing.cancel()


@contextmanager
def _patched(arm: str) -> Iterator[None]:
    """Puts each host's p2pd into its namespace, and adds the arm's listen addresses."""
    spawn, look, listen = p2pd._spawn, interfaces.local_interfaces, multiaddrs.listen_addresses

    def spawn_there(binary: Path, arguments: Sequence[str], one_thread: bool) -> Awaitable[Any]:
        ip, *rest = _place.get().prefix
        return spawn(Path(ip), [*rest, str(binary), *arguments], one_thread)

    def with_quic(host: str, port: int) -> tuple[str, ...]:
        tcp = listen(host, port)
        return (*tcp, *(f"{address.replace('/tcp/', '/udp/')}/quic-v1" for address in tcp))

    with ExitStack() as stack:
        for module, name, replacement in (
            (p2pd, "_spawn", spawn_there),
            (interfaces, "local_interfaces", lambda: _place.get().call(look)),
            (host_module, "check_port_is_free", lambda host, port: None),
            (multiaddrs, "listen_addresses", listen if arm == "tcp" else with_quic),
        ):
            stack.enter_context(patch.object(module, name, replacement))
        yield


async def measure(case: str, arm: str) -> Figures:
    with _patched(arm), lab.open_lab() as net:
        async with AsyncExitStack() as hosts:

            def start(place: lab.Host, **options: Any) -> Awaitable[Host]:
                return hosts.enter_async_context(_running(place, **options))

            return await CASES[case](net, start) | machine()


def report(stored: dict[str, dict[str, Figures]]) -> str:
    def cell(value: object) -> str:
        return json.dumps(value).replace('"', "").strip("{}[]")

    rows = [
        (case, name.replace("_", " "), *(cell(arms[arm][name]) for arm in ARMS))
        for case, arms in stored.items()
        for name in arms[ARMS[0]]
    ]
    origin = "Made by `python -m benchmarks.network.punching`, which has the method."
    return f"# Hole punching with QUIC\n\n{origin}\n\n{table(('case', 'figure', *ARMS), rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.network.punching",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--output", type=Path, default=RESULTS / "punching")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - CASES.keys():
        parser.error(f"there is no case {min(unknown)}; choose from {', '.join(CASES)}")
    if reason := lab.why_not():
        parser.error(reason)
    settings = {"homes": NUM_HOMES, "round_trip_s": ROUND_TRIP_S, "punching_s": PUNCHING_S}
    slow_link = {"round_trip_s": SLOW_ROUND_TRIP_S, "loss": SLOW_LOSS, "download_s": SLOW_S}
    for case in arguments.cases or CASES:
        found = {arm: asyncio.run(measure(case, arm)) for arm in ARMS}
        stored = read_json(arguments.output) | {case: found}
        used: Settings = {"downloads_mb": [100] * 3} if case == "cpu" else settings
        used = slow_link if case.startswith("slow") else used
        write(arguments.output, stored, report(stored), used, case)


if __name__ == "__main__":
    main()
