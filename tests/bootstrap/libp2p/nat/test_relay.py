"""Starting a relay, and reading what it grants out of its answer."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.harness.network.gates import member_gate
from p2pdiloco_bootstrap.libp2p.host import open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions, p2pd_arguments
from p2pdiloco_bootstrap.libp2p.nat import relay as relay_module
from p2pdiloco_bootstrap.libp2p.nat.relay import ADDRESSES_MAX, reservation_in, running_relay
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import socket_prefix
from p2pdiloco_bootstrap.membership import protobuf
from p2pdiloco_bootstrap.membership.addresses import encode
from p2pdiloco_bootstrap.membership.identity import Identity, base58_decode

STATUS_AND_RESERVATION = bytes.fromhex("0802" + "1a04" + "08ffff01")
"""A HopMessage with type = STATUS and some reservation."""


@pytest.mark.parametrize(
    ("limit", "granted"),
    [
        ("22060878108080082864", 128 << 10),  # go-libp2p's defaults, as p2pd sent them
        ("220908880e1080808080102864", 4 << 30),  # those of p2pd's flags
        ("", 0),
        ("2200", 0),
        ("2202", 0),
        ("2864", 0),
        ("2205", 0),
    ],
)
def test_the_limit_is_read(limit: str, granted: int) -> None:
    reservation = reservation_in(STATUS_AND_RESERVATION + bytes.fromhex(limit))
    assert reservation.bytes_max == granted
    assert reservation.is_good == (granted >= 1 << 30)


@pytest.mark.parametrize("answer", [b"", b"\xff" * 40, b"\x22\xff\xff", b"garbage", bytes(50)])
def test_nonsense_grants_nothing(answer: bytes) -> None:
    reservation = reservation_in(answer)
    assert not reservation.is_good and not reservation.addresses


def of_relay(at: str, relay: str) -> bytes:
    """As a relay writes an address of its own."""
    multihash = base58_decode(relay) or b""
    return encode(at) + b"\xa5\x03" + bytes([len(multihash)]) + multihash


def test_a_relay_fills_no_record_with_its_addresses() -> None:
    relay = Identity.generate().peer_id
    long = of_relay(f"/dns4/{'a' * 200}/tcp/1", relay)
    many = [of_relay(f"/ip4/44.128.1.2/tcp/{port}", relay) for port in range(1, 50)]
    packed = protobuf.pack([(2, address) for address in (long, *many)])
    reservation = reservation_in(protobuf.pack([(1, 2), (3, packed), (5, 100)]))
    assert len(reservation.addresses) == ADDRESSES_MAX
    assert reservation.addresses[0].startswith("/ip4/44.128.1.2/tcp/1/p2p/")


def test_the_addresses_through_the_relay_are_read() -> None:
    relay = Identity.generate().peer_id
    at = "/ip4/44.128.1.2/tcp/8600"
    address = of_relay(at, relay)
    packed = protobuf.pack([(1, 2_000_000_000), (2, address), (2, b"nonsense"), (2, b"")])
    reservation = reservation_in(protobuf.pack([(1, 2), (3, packed), (5, 100)]))
    assert reservation.addresses == (f"{at}/p2p/{relay}/p2p-circuit",)
    assert not reservation.is_good


def start_relay(key: Path, may_relay: bool = True) -> None:
    async def main() -> None:
        peer = Identity.load_or_create(key).peer_id
        options = HostOptions(
            identity_path=key, gate=member_gate(key), reachability="public", may_relay=may_relay
        )
        with socket_prefix(key) as sockets:
            arguments = p2pd_arguments(options, "/ip4/127.0.0.1/tcp/0", f"/unix{sockets}p2pd.sock")
            async with running_relay(arguments, peer, sockets):
                pass

    asyncio.run(main())


@pytest.mark.exhaustive
@pytest.mark.loopback
def test_a_relay_seldom_needs_a_second_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """With `-dhtServer`, up to two starts in three are wrong. The system may still spoil one."""
    monkeypatch.setattr(relay_module, "STARTS_MAX", 1)
    for _ in range(12):
        start_relay(tmp_path / "key")
    assert caplog.text.count("this relay carries 131072 bytes") <= 2


@pytest.mark.loopback
def test_a_relay_that_never_starts_right_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(relay_module, "STARTS_MAX", 2)
    start_relay(tmp_path / "key", may_relay=False)
    assert caplog.text.count("bytes per connection only") == 1


@pytest.mark.loopback
def test_a_public_host_serves_the_dht_by_which_p2pd_finds_addresses(tmp_path: Path) -> None:
    async def main() -> None:
        listen = ("127.0.0.1", 0)
        public = HostOptions(
            identity_path=tmp_path / "a",
            gate=member_gate(tmp_path / "a"),
            listen=listen,
            reachability="public",
        )
        other = HostOptions(
            identity_path=tmp_path / "b", gate=member_gate(tmp_path / "b"), listen=listen
        )
        async with open_host(public) as first, open_host(other) as member:
            await member.connect(first.peer_id, await first.addresses())
            _, writer = await member._control.open_stream(first.peer_id, "/ipfs/kad/1.0.0")
            writer.transport.abort()

    asyncio.run(main())  # Opening the stream raises if the host does not serve it.
