"""Lets the holder of an invite test a connection without joining, as the doctor does.

A visitor sends its certificate in a header of each request, in place of the handshake. It is
neither countersigned nor listed as a member, and may only fetch the spec and send probes.
"""

from collections import OrderedDict
from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pdiloco_bootstrap.membership.certificate import Refusal

VISIT_HEADER = "X-Visitor"
"""The header with the packed certificate in hex.

An empty one is refused, but the refusal still shows the visitor this peer's time.
"""
PATHS_WITHOUT_RUN = frozenset({"/v1/spec", "/v1/probe"})
"""The only paths for a visitor, and for a member that does not hold the run's spec."""
REFUSED = "members only; refused: "

VISIT_S = 45.0
"""A visitor may stay connected for this long after a request, which outlasts a failed dial-back."""
VISITORS_MAX = 32
"""The most visitors at once. Another ends the oldest visit, so one invite cannot hold many."""

Judge = Callable[[str, bytes], Refusal | None]
"""Takes an authenticated peer and its packed certificate, and returns any reason to refuse it."""

_IS_VISIT = web.RequestKey("is_visit", bool)


def is_visit(request: web.Request) -> bool:
    """Whether a gate has accepted the request's visitor. The header alone proves nothing."""
    return _IS_VISIT in request


class Visits:
    """Serves the visitors of this peer. `peer in visits` says whether a visit is still going on."""

    def __init__(self, judge: Judge, clock: Callable[[], float]) -> None:
        self._judge = judge
        self._clock = clock
        self._ends_at: OrderedDict[str, float] = OrderedDict()

    def __contains__(self, peer: str) -> bool:
        return self._clock() < self._ends_at.get(peer, float("-inf"))

    async def serve(self, peer: str, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answers a request that has the `VISIT_HEADER`."""
        refusal = self._refusal(peer, request.headers[VISIT_HEADER])
        if refusal:
            return _refusing(f"{REFUSED}{refusal.value}")
        if request.path not in PATHS_WITHOUT_RUN:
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
