"""Serves `GET /v1/seal`, at which a member without a core asks whether the run has ended."""

from aiohttp import web

from p2pdiloco.node import Node
from p2pdiloco.protocol.wire import SEAL

SEAL_PATH = "/v1/seal"


def add_seal_route(app: web.Application, node: Node) -> None:
    """Adds the route. It answers with the bootstrap peer's seal in JSON, or with `null`."""

    async def answer(_request: web.Request) -> web.Response:
        return web.json_response(body=SEAL.dump_json(node.read.own_seal()))

    app.router.add_get(SEAL_PATH, answer)
