"""A p2pd that hangs is killed, and one that waits for its machine is not."""

import asyncio
import errno
import os
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from benchmarks.harness.network.gates import member_gate
from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap import children
from p2pdiloco_bootstrap.libp2p.host import open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.p2pd import p2pd

Query = Callable[[], Awaitable[None]]


async def unanswered() -> None:
    await asyncio.Event().wait()


async def refused() -> None:
    raise ConnectionError from OSError(errno.ECONNREFUSED, "refused")


async def without_descriptors() -> None:
    raise ConnectionError from OSError(errno.EMFILE, "too many open files")


async def slept_through() -> None:
    """The timeout takes effect much too late, as in a process that was stopped meanwhile."""
    with suppress(asyncio.CancelledError):
        await unanswered()
    await asyncio.sleep(30)
    raise TimeoutError


def seldom_answered() -> Query:
    numbers = count()
    return lambda: unanswered() if next(numbers) % 5 else asyncio.sleep(0)


@pytest.mark.parametrize(
    ("query", "status", "virtual_s", "is_killed"),
    [
        (unanswered, psutil.STATUS_STOPPED, 20, True),
        (unanswered, psutil.STATUS_SLEEPING, 50, False),
        (unanswered, psutil.STATUS_SLEEPING, 70, True),
        (refused, psutil.STATUS_SLEEPING, 70, True),
        (unanswered, psutil.STATUS_RUNNING, 500, False),
        (unanswered, psutil.STATUS_DISK_SLEEP, 500, False),
        (unanswered, psutil.STATUS_RUNNING, 700, True),
        (without_descriptors, psutil.STATUS_SLEEPING, 700, False),
        (slept_through, psutil.STATUS_SLEEPING, 700, False),
        (seldom_answered(), psutil.STATUS_SLEEPING, 700, False),
    ],
)
def test_only_a_silence_that_the_machine_does_not_explain_counts(
    query: Query, status: str, virtual_s: float, is_killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def inline(call: Callable[[int], object], pid: int) -> object:
        return call(pid)

    async def main() -> None:
        watching = asyncio.create_task(p2pd.NetworkDaemon(process).kill_when_hung(query))
        await asyncio.sleep(virtual_s)
        assert watching.cancel()

    process = Mock()
    monkeypatch.setattr(children, "usage_of", lambda _: children.Usage(status))
    monkeypatch.setattr(asyncio, "to_thread", inline)
    run_virtual(main())
    assert process.kill.called is is_killed


@pytest.mark.slow
@pytest.mark.loopback
@pytest.mark.parametrize("is_relay", [False, True])
def test_a_stopped_p2pd_ends_its_host(
    is_relay: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("POLL_S", "ANSWER_S", "STOPPED_S"):
        monkeypatch.setattr(p2pd, name, 0.2)
    options = HostOptions(
        identity_path=tmp_path / "key",
        gate=member_gate(tmp_path / "key"),
        listen=("127.0.0.1", 0),
        reachability="public" if is_relay else "auto",
    )

    async def main() -> None:
        async with open_host(options) as host:
            os.kill(host.daemon_pid, signal.SIGSTOP)
            with pytest.raises(p2pd.DaemonEnded, match="p2pd hung for"):
                await host.watch()
            assert host.is_silent

    asyncio.run(main())
