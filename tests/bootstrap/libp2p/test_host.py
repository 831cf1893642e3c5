"""What a host does by itself is watched as its p2pd is."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest

from benchmarks.harness.network.gates import member_gate
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.nat.host_tunnel import TunnelledControl
from p2pdiloco_bootstrap.libp2p.p2pd.p2pd import DaemonEnded, NetworkDaemon
from p2pdiloco_bootstrap.membership.identity import Identity


class FakeDaemon:
    """Ends when it is told to."""

    def __init__(self) -> None:
        self.dead = asyncio.Event()

    async def wait_ended(self) -> DaemonEnded:
        await self.dead.wait()
        return DaemonEnded("p2pd ended")


async def fail() -> None:
    raise RuntimeError("a bug")


async def go_on() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("maintain", "dies", "error"),
    [(fail, False, RuntimeError), (go_on, True, DaemonEnded), (fail, True, DaemonEnded)],
)
def test_whoever_watches_hears_of_the_end_of_p2pd_and_of_a_bug_in_the_tending(
    tmp_path: Path,
    maintain: Callable[[], Coroutine[None, None, None]],
    dies: bool,
    error: type[Exception],
) -> None:
    async def main() -> None:
        identity = Identity.load_or_create(tmp_path / "key")
        options = HostOptions(identity_path=tmp_path / "key", gate=member_gate(tmp_path / "key"))
        daemon = FakeDaemon()
        host = Host(
            identity,
            options,
            cast(NetworkDaemon, daemon),
            TunnelledControl("none"),
            None,
            None,
            Mock(),
        )
        async with host.session():
            host._maintenance = [asyncio.create_task(maintain())]
            if dies:
                daemon.dead.set()
            with pytest.raises(error):
                await host.watch()
            host._maintenance[0].cancel()
            await asyncio.wait(host._maintenance)

    asyncio.run(main())
