"""A host whose tunnel cannot run works as one without a tunnel, and says why."""

import asyncio
import importlib.util
import sys
from pathlib import Path

import pytest

from benchmarks.harness.network.gates import member_gate
from p2pdiloco_bootstrap.libp2p.host import open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.tunnel import supervisor

pytestmark = pytest.mark.loopback

RELAYS = ("http://relay.invalid/",)


async def connect_two_hosts(directory: Path) -> tuple[str | None, str, str]:
    """Returns the state of one host's tunnel, its path to the other, and that to an absent peer."""
    first_options = HostOptions(
        identity_path=directory / "first",
        gate=member_gate(directory / "first"),
        listen=("127.0.0.1", 0),
    )
    absent = Identity.generate().peer_id
    async with open_host(first_options) as first:
        options = HostOptions(
            identity_path=directory / "second",
            gate=member_gate(directory / "second"),
            listen=("127.0.0.1", 0),
            bootstraps=tuple(await first.addresses()),
            tunnel_relays=RELAYS,
            tunnel="on",
        )
        async with open_host(options) as host:
            with pytest.raises(ConnectionError):
                await host.connect(absent)
            await host.connections()
            paths = host.paths()
            return host.tunnel_state(), paths[first.peer_id].words, paths[absent].words


def test_without_the_package_it_connects_by_tcp(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util,
        "find_spec",
        lambda name, *a: None if name == "iroh" else find_spec(name, *a),
    )
    monkeypatch.delattr(supervisor, "_spawn")
    state, to_first, to_absent = asyncio.run(connect_two_hosts(tmp_path))
    assert state == f"not working: {supervisor.NOT_INSTALLED}"
    assert to_first == "direct" and "iroh is not installed" in to_absent
    assert caplog.text.count("iroh is not installed") == 1


def test_a_child_that_fails_at_its_start_is_quoted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("iroh")
    spawn, broken = supervisor._spawn, "import sys; sys.exit('the library does not load')"
    monkeypatch.setattr(supervisor, "_spawn", lambda: spawn((sys.executable, "-c", broken)))
    _, to_first, _ = asyncio.run(connect_two_hosts(tmp_path))
    assert to_first == "direct"
    assert "ended with code 1 (the library does not load)" in caplog.text
