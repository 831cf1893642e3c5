"""Probes and bodies between the real client and server, over loopback."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest
from aiohttp import web
from yarl import URL

from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco.bandwidth.probe import UPLOAD_BYTES_MAX
from p2pdiloco.bandwidth.uplink import Uplink
from p2pdiloco.errors import PeerError
from p2pdiloco_bootstrap.http import peer_api
from p2pdiloco_bootstrap.http.peer_api import STEPS_HEADER, TOKENS_HEADER, contribution_path
from p2pdiloco_bootstrap.libp2p.transport.serving import (
    PLAIN_TCP,
    Traffic,
    new_application,
    send_body,
    serving_on_tcp,
)
from p2pdiloco_daemon.network.capacity import measure_capacity
from p2pdiloco_daemon.network.client import Exchange, Refused


@asynccontextmanager
async def client_of(app: web.Application) -> AsyncIterator[Exchange]:
    async with serving_on_tcp(app) as url, aiohttp.ClientSession() as session:
        yield Exchange(session, Traffic(), lambda peer, path: URL(url + path))


def receiver(is_member: bool = True) -> web.Application:
    app = new_application(1000)
    peer_api.add_probe(app, lambda peer: is_member, Traffic())
    return app


async def upload(app: web.Application, *sizes: int) -> None:
    async with client_of(app) as exchange:
        for size in sizes:
            await exchange.time_upload("ann", size)


def test_the_measured_capacity_is_announced_and_paces_bodies() -> None:
    uplink, announced = Uplink(), asyncio.Queue[float]()
    uplink.distances.update({"ann": Distance.MACHINE}, ["ann"])

    async def direct() -> set[str]:
        return set()

    async def main() -> None:
        async with client_of(receiver()) as exchange, asyncio.TaskGroup() as tasks:
            measuring = tasks.create_task(
                measure_capacity(exchange, uplink, lambda: ["ann"], direct, announced.put_nowait)
            )
            assert 1e6 * await announced.get() == pytest.approx(uplink.capacity)
            measuring.cancel()

    asyncio.run(main())


def test_a_cap_is_announced_at_once_and_the_link_is_measured_anew_when_it_is_lifted() -> None:
    uplink, announced = Uplink(), asyncio.Queue[float]()
    uplink.distances.update({"ann": Distance.MACHINE}, ["ann"])

    async def direct() -> set[str]:
        return set()

    async def main() -> None:
        uplink.allow(50e3)
        async with client_of(receiver()) as exchange, asyncio.TaskGroup() as tasks:
            measuring = tasks.create_task(
                measure_capacity(exchange, uplink, lambda: ["ann"], direct, announced.put_nowait)
            )
            assert await announced.get() == 0.05 and uplink.capacity is None
            assert await announced.get() <= 0.05
            uplink.allow(None)
            assert await announced.get() > 0.05
            measuring.cancel()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("is_member", "sizes", "status"),
    [(False, [0], "403"), (True, [UPLOAD_BYTES_MAX + 1], "413"), (True, [600, 600], "429")],
)
def test_probes_are_bounded(
    is_member: bool, sizes: list[int], status: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_api, "PROBE_BYTES_PER_PEER", 1000)
    with pytest.raises(Refused, match=status):
        asyncio.run(upload(receiver(is_member), *sizes))


def test_a_peer_cannot_confirm_what_it_has_not_read() -> None:
    async def at_once(request: web.Request) -> web.StreamResponse:
        return web.Response(status=204)

    app = new_application(1000)
    app.router.add_post(peer_api.PROBE_PATH, at_once)
    with pytest.raises(PeerError, match="has not read"):
        asyncio.run(upload(app, 100))


def test_a_busy_donor_still_delivers_its_contribution_and_its_state() -> None:
    traffic, body = Traffic(Uplink(capacity=1e6)), bytes(range(256)) * 300
    refusals = [web.HTTPServiceUnavailable]

    async def contribution(request: web.Request) -> web.StreamResponse:
        if refusals:
            raise refusals.pop()
        headers = {STEPS_HEADER: "1", TOKENS_HEADER: "1"}
        return await send_body(request, body, "contribution", traffic, headers)

    async def state(request: web.Request) -> web.StreamResponse:
        return await send_body(request, body, "state", traffic)

    async def main() -> None:
        app = new_application(1000)
        app.router.add_get(contribution_path(0, 1, 0, 0), contribution)
        app.router.add_get("/v1/state", state)
        async with client_of(app) as exchange:
            assert (await exchange.pull_contribution("ann", 0, 1, 0, 0, len(body))).payload == body
            assert await exchange.get("ann", "/v1/state", len(body)) == body

    asyncio.run(main())


@pytest.mark.parametrize("distance", Distance)
def test_only_bodies_that_cross_the_uplink_are_charged_to_it(distance: Distance) -> None:
    traffic = Traffic()
    peers = {PLAIN_TCP: distance, "friend": Distance.INTERNET}
    traffic.uplink.distances.update(peers, peers)
    body = bytes(1000)

    async def state(request: web.Request) -> web.StreamResponse:
        return await send_body(request, body, "state", traffic)

    async def main() -> None:
        app = new_application(1000)
        app.router.add_get("/v1/state", state)
        async with client_of(app) as exchange:
            assert await exchange.get("ann", "/v1/state", len(body)) == body

    asyncio.run(main())
    assert traffic.uplink.sent_bytes == (len(body) if distance is Distance.INTERNET else 0)
