"""When a host dials its bootstrap peers again."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.libp2p.connections.neighbours import POLL_S, RETRY_S, Neighbours
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.membership.identity import Identity

FIRST, OTHER = Identity.generate().peer_id, Identity.generate().peer_id
AT = ("/ip4/44.128.1.2/tcp/8600",)


class KnowsAll:
    def __contains__(self, peer: object) -> bool:
        return True


class Hosted(P2pdClient):
    """A p2pd that is connected to `peers`; a dial reaches whoever is `up`."""

    def __init__(self) -> None:
        self.peers: set[str] = set()
        self.up: set[str] = set()
        self.dialed_at: list[float] = []
        table = SimpleNamespace(peer_id_to_uid=KnowsAll())
        dht: Any = SimpleNamespace(protocol=SimpleNamespace(routing_table=table))
        self.neighbours = Neighbours({FIRST: AT}, self, self.dial, dht, AsyncMock())

    async def connections(self) -> dict[str, tuple[str, ...]]:
        return dict.fromkeys(self.peers, AT)

    async def dial(self, peer: str) -> None:
        self.dialed_at.append(asyncio.get_running_loop().time())
        if peer not in self.up:
            raise ConnectionError("no answer")
        self.peers.add(peer)

    async def maintain(self, seconds: float) -> None:
        maintenance = asyncio.create_task(self.neighbours.maintain())
        await asyncio.sleep(seconds)
        maintenance.cancel()
        await asyncio.wait((maintenance,))

    def pauses(self) -> list[int]:
        return [round(b - a) for a, b in zip(self.dialed_at, self.dialed_at[1:], strict=False)]


def test_a_bootstrap_peer_that_is_down_is_dialed_every_ten_seconds_in_the_end() -> None:
    host = Hosted()
    host.peers = {OTHER}
    run_virtual(host.maintain(60))
    assert host.pauses() == [4, 8, 10, 10, 10, 10]


def test_a_host_that_is_alone_keeps_dialing() -> None:
    host = Hosted()
    run_virtual(host.maintain(60))
    assert max(host.pauses()) == RETRY_S[1]
    assert len(host.pauses()) >= 5


def test_a_bootstrap_peer_that_is_lost_is_dialed_at_once_and_soon_again() -> None:
    host = Hosted()
    host.peers, host.up = {OTHER}, {FIRST}

    async def script() -> None:
        maintenance = asyncio.create_task(host.maintain(100))
        await asyncio.sleep(50)
        host.dialed_at.clear()
        host.peers, host.up = {OTHER}, set()
        await maintenance

    run_virtual(script())
    assert host.dialed_at[0] <= 50 + POLL_S + 0.1
    assert host.pauses()[:2] == [RETRY_S[0], 2 * RETRY_S[0]]
    assert not host.neighbours.statuses()[0].connected


def test_a_new_relay_is_dialed_at_once_and_a_dropped_one_no_more() -> None:
    host = Hosted()
    host.up = {FIRST}

    async def script() -> None:
        maintenance = asyncio.create_task(host.maintain(300))
        await asyncio.sleep(50)
        host.dialed_at.clear()
        host.neighbours.keep_relays({OTHER: AT})
        await asyncio.sleep(50)
        host.neighbours.keep_relays({})
        await maintenance

    run_virtual(script())
    assert host.dialed_at[0] <= 50 + POLL_S + 0.1 and host.dialed_at[-1] <= 100
    assert [status.peer for status in host.neighbours.statuses()] == [FIRST]


def test_contacts_are_dialed_only_while_nobody_else_answers() -> None:
    for up, reached in (({FIRST, OTHER}, {FIRST}), ({OTHER}, {OTHER})):
        host = Hosted()
        host.up = up
        host.neighbours.contacts = (Identity.generate().peer_id, OTHER)
        run_virtual(host.neighbours.refresh())
        assert host.peers == reached
        host.dialed_at.clear()
        run_virtual(host.neighbours.refresh())
        assert len(host.dialed_at) == (FIRST not in up)


def test_only_the_owners_peer_is_called_the_bootstrap_peer() -> None:
    host = Hosted()
    first, other = Neighbours({FIRST: AT, OTHER: AT}, host, host.dial, None, AsyncMock()).statuses()
    assert first.sentence().startswith("cannot reach owner")
    assert other.sentence().startswith("cannot reach member")
