"""Lets the holder of an invite test a connection without joining.

A visitor sends its certificate in a header of each request, in place of the handshake. It is not
countersigned or listed, and gets the spec and the probe only.
"""

from collections import OrderedDict
from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pdiloco_bootstrap.membership.certificate import Refusal

VISIT_HEADER = "X-Visitor"
"""A packed certificate in hex. An empty one is refused, which still tells the peer's time."""
PATHS = frozenset({"/v1/spec", "/v1/probe"})
REFUSED = "members only; refused: "

VISIT_S = 45.0
"""A visitor stays connected for this long after a request: enough for a dial-back that fails."""
VISITORS_MAX = 32
"""One more ends the oldest visit, so that one invite cannot hold many connections."""

Judge = Callable[[str, bytes], Refusal | None]
"""(authenticated peer, packed certificate) -> why the peer would not be admitted."""

_IS_VISIT = web.RequestKey("is_visit", bool)


def is_visit(request: web.Request) -> bool:
    """Whether a gate has accepted the request's visitor. The header alone proves nothing."""
    return _IS_VISIT in request


class Visits:
    """The visitors of one peer."""

    def __init__(self, judge: Judge, clock: Callable[[], float]) -> None:
        self._judge, self._clock = judge, clock
        self._ends_at: OrderedDict[str, float] = OrderedDict()

    def __contains__(self, peer: str) -> bool:
        return self._clock() < self._ends_at.get(peer, float("-inf"))

    async def serve(self, peer: str, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answers a request that has the `VISIT_HEADER`."""
        if refusal := self._refusal(peer, request.headers[VISIT_HEADER]):
            return _refusing(f"{REFUSED}{refusal.value}")
        if request.path not in PATHS:
            return _refusing("a visitor gets the spec and the probe only")
        self._ends_at[peer] = self._clock() + VISIT_S
        self._ends_at.move_to_end(peer)
        if len(self._ends_at) > VISITORS_MAX:
            self._ends_at.popitem(last=False)
        request[_IS_VISIT] = True
        return await handler(request)

    def _refusal(self, peer: str, header: str) -> Refusal | None:
        try:
            packed = bytes.fromhex(header)
        except ValueError:
            return Refusal.MALFORMED
        return self._judge(peer, packed) if packed else Refusal.MISSING


def _refusing(reason: str) -> web.Response:
    response = web.Response(status=403, text=reason)
    response.force_close()
    return response
