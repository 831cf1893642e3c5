"""A visitor gets the spec and the probe, and leaves no member behind."""

import asyncio

import pytest
from admission_builders import Owner
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from p2pdiloco_bootstrap.membership.gate import VISIT_HEADER, VISIT_S, VISITORS_MAX, Gate, is_visit
from p2pdiloco_bootstrap.membership.identity import Identity

GUEST, OTHER = (Identity.from_secret(bytes([n]) * 32).peer_id for n in (1, 2))


def answer(gate: Gate, peer: str, header: str, path: str = "/v1/spec") -> str:
    async def handler(request: web.Request) -> web.Response:
        return web.Response(text=f"served: {is_visit(request)}")

    async def ask() -> web.StreamResponse:
        request = make_mocked_request("GET", path, {VISIT_HEADER: header})
        assert not is_visit(request)
        return await gate.visits.serve(peer, request, handler)

    return asyncio.run(ask()).text


def test_a_visitor_is_served_for_a_while_and_is_no_member() -> None:
    now = [1000.0]
    owner = Owner(clock=lambda: now[0])
    gate, header = owner.bootstrap_peer(Identity.generate()), owner.certificate(GUEST).pack().hex()
    assert answer(gate, GUEST, header) == answer(gate, GUEST, header, "/v1/probe") == "served: True"
    assert answer(gate, GUEST, header, "/v1/records/0").endswith("the spec and the probe only")
    assert GUEST in gate.visits
    assert not (gate.admits(GUEST) or gate.certificates or gate.refusals_by_peer)
    now[0] += VISIT_S
    assert GUEST not in gate.visits


@pytest.mark.parametrize("why", ["no certificate", "malformed", "another peer", "expired", "run"])
def test_a_visitor_needs_what_a_member_needs(why: str) -> None:
    owner = Owner()
    gate = owner.bootstrap_peer(Identity.generate())
    header = {
        "no certificate": "",
        "malformed": "xy",
        "another peer": owner.certificate(OTHER).pack().hex(),
        "expired": owner.certificate(GUEST, lifetime_s=-1).pack().hex(),
        "run": Owner(membership_id="cd" * 16).certificate(GUEST).pack().hex(),
    }[why]
    refusal = answer(gate, GUEST, header)
    assert refusal.startswith("members only; refused: ") and why in refusal
    assert GUEST not in gate.visits


def test_visitors_are_bounded() -> None:
    owner = Owner()
    gate = owner.bootstrap_peer(Identity.generate())
    peers = [Identity.from_secret(bytes([n]) * 32).peer_id for n in range(VISITORS_MAX + 1)]
    for peer in peers:
        answer(gate, peer, owner.certificate(peer).pack().hex())
    assert [peer for peer in peers if peer in gate.visits] == peers[1:]
