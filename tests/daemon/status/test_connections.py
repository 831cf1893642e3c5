"""The page's port under more requests and connections than it takes at once."""

import asyncio
from collections import Counter

import aiohttp
from aiohttp import web

from p2pdiloco_daemon.status.api_routes import COMPLETIONS_PATH
from p2pdiloco_daemon.status.app import CONNECTIONS_MAX, REQUESTS_MAX, build_app, serving_page
from tests.daemon.status.test_view import status as any_status

NUM_CLIENTS = CONNECTIONS_MAX + 40


def test_each_of_a_burst_gets_its_answer_or_a_429_and_the_page_stays_open() -> None:
    may_answer, all_refused = asyncio.Event(), asyncio.Event()
    statuses: Counter[int] = Counter()

    async def complete(request: web.Request) -> web.Response:
        await request.read()
        await may_answer.wait()
        return web.json_response({})

    async def ask(session: aiohttp.ClientSession) -> None:
        async with session.post(COMPLETIONS_PATH, json={"prompt": "In " * 1000}) as response:
            document = await response.json()
        if response.status == 429:
            assert response.headers["Retry-After"]
            assert document["error"]["type"] == "rate_limit_error"
        statuses[response.status] += 1
        if statuses[429] == NUM_CLIENTS - REQUESTS_MAX:
            all_refused.set()

    async def run() -> None:
        async with (
            asyncio.timeout(300),
            serving_page(build_app(any_status, "token", complete=complete), 0) as node,
            aiohttp.ClientSession(node, connector=aiohttp.TCPConnector(limit=0)) as session,
            asyncio.TaskGroup() as clients,
        ):
            for _ in range(NUM_CLIENTS):
                clients.create_task(ask(session))
            await all_refused.wait()
            async with session.get("/api/status") as response:
                assert response.status == 200
            may_answer.set()

    asyncio.run(run())
    assert statuses == {200: REQUESTS_MAX, 429: NUM_CLIENTS - REQUESTS_MAX}
