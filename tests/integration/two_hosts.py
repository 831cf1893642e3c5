"""Two real hosts on loopback that know each other."""

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks.harness.network.gates import member_gate
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions


@asynccontextmanager
async def two_hosts() -> AsyncIterator[tuple[Host, Host]]:
    """The second has joined the network of the first."""
    with tempfile.TemporaryDirectory() as directory:
        keys = [Path(directory, name) for name in ("first.key", "second.key")]
        alone = HostOptions(
            identity_path=keys[0], gate=member_gate(keys[0]), listen=("127.0.0.1", 0)
        )
        async with open_host(alone) as first:
            known = tuple(await first.addresses())
            joining = HostOptions(
                identity_path=keys[1],
                gate=member_gate(keys[1]),
                listen=("127.0.0.1", 0),
                bootstraps=known,
            )
            async with open_host(joining) as second:
                yield first, second
