"""Serves `POST /v1/probe`, an upload that is discarded and lets a member measure its uplink."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from aiohttp import web

from p2pdiloco.bandwidth.capacity import PROBES_MAX, UPLOAD_BYTES_MAX
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, sender
from p2pdiloco_bootstrap.membership.visits import is_visit

PROBE_PATH = "/v1/probe"

RECEIPT_HEADER = "X-Receipt"
"""The response repeats the upload's random last bytes in this header, so it cannot be sent
early."""
RECEIPT_BYTES = 16
"""The number of bytes that the receipt repeats, in hex."""

UPLOAD_TIMEOUT_S = 2.5
"""The time limit at both ends. It is below the 3 s after which a silent member is suspected."""

WINDOW_S = 15.0
"""The length of the windows in which probes are rationed."""
PEER_BYTES_MAX = PROBES_MAX * 2 * UPLOAD_BYTES_MAX
"""The most bytes that one member may send in a window: a whole measurement of a fast link."""
PEERS_MAX = 8
"""The most members that are served in one window. The others must ask another peer."""


def add_probe(app: web.Application, is_member: Callable[[str], bool], traffic: Traffic) -> None:
    """Adds the route. It answers 204, or 403, 408, 411, 413 or 429."""
    app.router.add_post(PROBE_PATH, _Receiver(is_member, traffic).handle)


@dataclass(slots=True, eq=False)
class _Receiver:
    """Receives probes, and counts each peer's bytes in the current window."""

    is_member: Callable[[str], bool]
    traffic: Traffic
    window_ends_at: float = 0.0
    bytes_by_peer: dict[str, int] = field(default_factory=dict)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        size = request.content_length
        if not (self.is_member(sender()) or is_visit(request)):
            raise web.HTTPForbidden(text="only members of the run may probe")
        if size is None or "Content-Encoding" in request.headers:
            raise web.HTTPLengthRequired(text="expected an uncompressed body of a known length")
        if size > UPLOAD_BYTES_MAX:
            raise web.HTTPRequestEntityTooLarge(UPLOAD_BYTES_MAX, size)
        self._admit(sender(), size, asyncio.get_running_loop().time())
        tail = b""
        try:
            async with asyncio.timeout(UPLOAD_TIMEOUT_S):
                async for piece in request.content.iter_any():
                    self.traffic.down["probe"] += len(piece)
                    tail = (tail + piece[-RECEIPT_BYTES:])[-RECEIPT_BYTES:]
        except TimeoutError, ConnectionError:
            raise web.HTTPRequestTimeout from None
        return web.Response(status=204, headers={RECEIPT_HEADER: tail.hex()})

    def _admit(self, peer: str, size: int, now: float) -> None:
        """Charges a probe to the peer's allowance, or raises HTTP 429 if it does not fit."""
        if now >= self.window_ends_at:
            self.window_ends_at = now + WINDOW_S
            self.bytes_by_peer = {}
        total = self.bytes_by_peer.get(peer, 0) + size
        if total > PEER_BYTES_MAX or len(self.bytes_by_peer.keys() | {peer}) > PEERS_MAX:
            raise web.HTTPTooManyRequests(text="too many probes; ask another member")
        self.bytes_by_peer[peer] = total
