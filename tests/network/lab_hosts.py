"""Network hosts of this one process, each with its p2pd and tunnel in a namespace of a lab.

Control sockets are files, so a host can be asked from outside its namespace.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import pytest
from aiohttp import ClientError, web
from aiohttp.typedefs import Handler

from benchmarks.harness.network import lab
from benchmarks.harness.network.gates import member_gate
from p2pdiloco_bootstrap.libp2p import host as host_module
from p2pdiloco_bootstrap.libp2p import interfaces
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.interfaces import LocalNetworks
from p2pdiloco_bootstrap.libp2p.nat import meeting_points
from p2pdiloco_bootstrap.libp2p.p2pd import p2pd as p2pd_module
from p2pdiloco_bootstrap.libp2p.traffic import tcp_meter
from p2pdiloco_bootstrap.libp2p.transport.serving import new_application
from p2pdiloco_bootstrap.libp2p.transport.streams import peer_url
from p2pdiloco_bootstrap.tunnel import supervisor

PATIENCE_S = 300.0
POLL_S = 0.2
SOON_S = 10.0
"""For one request, which takes milliseconds; the machine may be slow and busy."""
PORT = 8600

_machine: ContextVar[lab.Host] = ContextVar("machine")


def put_p2pd_into_namespaces(monkeypatch: pytest.MonkeyPatch) -> None:
    """From now on hosts of this process are those of `opened`."""
    spawn = p2pd_module._spawn

    async def spawn_there(
        binary: Path, arguments: Sequence[str], one_thread: bool, group: int
    ) -> asyncio.subprocess.Process:
        ip, *rest = _machine.get().prefix
        return await spawn(Path(ip), [*rest, str(binary), *arguments], one_thread, group)

    monkeypatch.setattr(p2pd_module, "_spawn", spawn_there)
    spawn_tunnel = supervisor._spawn
    monkeypatch.setattr(supervisor, "_spawn", lambda: spawn_tunnel(_machine.get().prefix))
    look = interfaces.local_interfaces
    monkeypatch.setattr(interfaces, "local_interfaces", lambda: _machine.get().call(look))
    read = LocalNetworks.read
    monkeypatch.setattr(LocalNetworks, "read", lambda: _machine.get().call(read))
    listen = meeting_points._local_port
    monkeypatch.setattr(meeting_points, "_local_port", lambda: _machine.get().call(listen))
    ask = tcp_meter._open_netlink
    monkeypatch.setattr(tcp_meter, "_open_netlink", lambda: _machine.get().call(ask))
    monkeypatch.setattr(host_module, "check_port_is_free", lambda host, port: None)


def run_on(machine: lab.Host) -> None:
    """Hosts that this task opens from now on are on `machine`."""
    _machine.set(machine)


@asynccontextmanager
async def opened(
    machine: lab.Host,
    directory: Path,
    first: Host | None = None,
    reachability: Literal["auto", "public"] = "auto",
    announced: tuple[str, ...] = (),
    routes: Mapping[str, Handler] | None = None,
    roles: Sequence[str] = (),
    **more_options: Any,
) -> AsyncIterator[Host]:
    """A host that says "hello", announces itself, and looks others up; `first` is its bootstrap."""
    run_on(machine)
    key = more_options.get("identity_path", directory / f"{machine.name}.key")
    options = HostOptions(
        identity_path=key,
        gate=member_gate(key),
        listen=("0.0.0.0", PORT),
        bootstraps=tuple(await first.addresses()) if first else (),
        reachability=reachability,
        announced=announced,
    )
    app = new_application(1000)
    app.router.add_get("/hello", _hello)
    app.add_routes([web.get(path, handler) for path, handler in (routes or {}).items()])
    async with AsyncExitStack() as stack:
        host = await stack.enter_async_context(open_host(replace(options, **more_options)))
        _keep_on(machine, host)
        await stack.enter_async_context(host.serving(app))
        discovery = Discovery(host, "run")
        host.consult(discovery)
        announcing = asyncio.create_task(discovery.keep_announced(roles))
        stack.callback(announcing.cancel)
        yield host


def _keep_on(machine: lab.Host, host: Host) -> None:
    """Makes the host list its own machine's interfaces, whichever task asks for its addresses."""
    addresses = host.addresses

    async def there() -> list[str]:
        before = _machine.set(machine)
        try:
            return await addresses()
        finally:
            _machine.reset(before)

    host.addresses = there  # type: ignore[method-assign]


async def _hello(request: web.Request) -> web.Response:
    return web.Response(text="hello")


async def reaches(host: Host, other: Host) -> bool:
    """Whether a request from one to the other is answered soon."""
    try:
        async with (
            asyncio.timeout(SOON_S),
            host.session().get(peer_url(other.peer_id, "/hello")) as it,
        ):
            return await it.text() == "hello"
    except ClientError, TimeoutError:
        return False


async def until_both_reach(one: Host, other: Host) -> None:
    """Both go on asking, as nodes do with their heartbeats."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            async with asyncio.TaskGroup() as tasks:
                there = tasks.create_task(reaches(one, other))
                back = tasks.create_task(reaches(other, one))
            if there.result() and back.result():
                return
            await asyncio.sleep(POLL_S)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while True:
            if condition():
                return
            await asyncio.sleep(POLL_S)


async def is_direct(host: Host, other: Host) -> bool:
    """Whether they are connected without a relay; just now they may not be connected at all."""
    found = (await host.connections()).get(other.peer_id, ())
    return any("/p2p-circuit" not in address for address in found)
