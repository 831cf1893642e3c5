"""A host closes its connections to p2pd, also those of requests that were never answered."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.harness.network.gates import member_gate
from p2pdiloco_bootstrap.libp2p.host import open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions

pytestmark = pytest.mark.loopback


def test_a_connection_that_hivemind_has_abandoned_is_closed_with_the_host(tmp_path: Path) -> None:
    async def run() -> bool:
        options = HostOptions(
            identity_path=tmp_path / "key",
            gate=member_gate(tmp_path / "key"),
            listen=("127.0.0.1", 0),
        )
        async with open_host(options) as host:
            _, writer = await host._p2p._client.control.daemon_connector.open_connection()
            assert not writer.is_closing()
        return writer.is_closing()

    assert asyncio.run(run())
