"""Connections are closed when an address of ours is gone, or when there is a better way."""

import asyncio
import errno
from ipaddress import ip_address

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.libp2p import interfaces
from p2pdiloco_bootstrap.libp2p.connections import connection_pruning
from p2pdiloco_bootstrap.libp2p.interfaces import Interface
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient

DIRECT = "/ip4/44.128.1.2/tcp/8600"
RELAYED = f"{DIRECT}/p2p/relay/p2p-circuit"


def with_addresses(*ips: str) -> list[Interface]:
    return [Interface("eth", ip_address(ip), "255.255.255.0") for ip in ips]


class FakeControl(P2pdClient):
    def __init__(self) -> None:
        self.closed: list[str] = []
        self.found_at: dict[str, tuple[str, ...]] = {"ann": (DIRECT,), "bob": (RELAYED,)}

    async def connections(self) -> dict[str, tuple[str, ...]]:
        return self.found_at

    async def addresses(self) -> list[str]:
        return ["/ip4/192.168.1.2/tcp/8600"]

    async def disconnect(self, peer: str) -> None:
        self.closed.append(peer)


@pytest.mark.parametrize(
    ("then", "closed"),
    [
        (("44.128.1.2",), []),
        (("44.128.1.2", "44.128.7.7"), []),
        (("44.128.7.7",), ["ann", "bob"]),
        ((), ["ann", "bob"]),
    ],
)
def test_connections_are_tested_when_an_address_is_lost(
    monkeypatch: pytest.MonkeyPatch, then: tuple[str, ...], closed: list[str]
) -> None:
    control, here = FakeControl(), with_addresses("44.128.1.2")

    async def main() -> None:
        nonlocal here
        monkeypatch.setattr(interfaces, "local_interfaces", lambda: here)
        watching = asyncio.create_task(
            connection_pruning.close_dead_links(control, control.disconnect)
        )
        await asyncio.sleep(5)
        here = with_addresses(*then)
        await asyncio.sleep(20)
        watching.cancel()
        await asyncio.wait((watching,))

    run_virtual(main())
    assert control.closed == closed


def test_a_machine_that_does_not_tell_its_addresses_is_asked_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    control, told = FakeControl(), iter(["44.128.1.2", None, None, "44.128.7.7"])

    def here() -> list[Interface]:
        match next(told, "44.128.7.7"):
            case None:
                raise OSError(errno.EMFILE, "Too many open files")
            case address:
                return with_addresses(address)

    async def main() -> None:
        monkeypatch.setattr(interfaces, "local_interfaces", here)
        watching = asyncio.create_task(
            connection_pruning.close_dead_links(control, control.disconnect)
        )
        await asyncio.sleep(20)
        assert not watching.done()
        watching.cancel()
        await asyncio.wait((watching,))

    run_virtual(main())
    assert control.closed == ["ann", "bob"]


@pytest.mark.parametrize(
    ("known", "dialed_after_s"),
    [
        ((DIRECT,), [2, 22, 62, 142, 302]),
        ((), []),
        ((DIRECT, RELAYED), []),
        (("/ip4/192.168.1.2/tcp/8600",), []),
        (("/ip4/192.168.1.3/tcp/8600", RELAYED), []),
        (("/ip4/10.8.0.3/tcp/8600", RELAYED), [2, 22, 62, 142, 302]),
        (("/ip4/me/tcp/8600", "garbage"), []),
    ],
)
def test_who_is_relayed_and_can_be_dialed_is_dialed_less_and_less_often(
    monkeypatch: pytest.MonkeyPatch, known: tuple[str, ...], dialed_after_s: list[float]
) -> None:
    here = with_addresses("192.168.1.2", "10.8.0.2")
    monkeypatch.setattr(interfaces, "local_interfaces", lambda: here)
    control, calls = FakeControl(), list[float]()

    async def connect(peer: str) -> None:
        assert peer == "bob"
        calls.append(asyncio.get_running_loop().time())
        raise ConnectionError("no answer")

    async def main() -> None:
        work = connection_pruning.replace_relayed_links(control, lambda peer: known, connect)
        replacing = asyncio.create_task(work)
        await asyncio.sleep(600)
        replacing.cancel()
        await asyncio.wait((replacing,))

    run_virtual(main())
    assert [call - calls[0] + 2 for call in calls] == pytest.approx(dialed_after_s)
    assert control.closed == ["bob"] * len(calls)
