"""A start of p2pd that fails, or in which p2pd or its host is killed."""

import asyncio
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.daemons import is_running, wait_until
from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.p2pd import p2pd
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import socket_prefix
from p2pdiloco_bootstrap.libp2p.p2pd.p2pd import DaemonEnded, running_p2pd


def start(monkeypatch: pytest.MonkeyPatch, program: str) -> None:
    """With a p2pd that does this instead."""

    async def spawn(*_: object) -> asyncio.subprocess.Process:
        pipe = asyncio.subprocess.PIPE
        return await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdout=pipe)

    async def main() -> None:
        async with running_p2pd(()):
            raise AssertionError("it never says that it is ready")

    monkeypatch.setattr(p2pd, "_spawn", spawn)
    asyncio.run(main())


def test_a_p2pd_that_is_killed_before_it_is_ready_has_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(DaemonEnded, match=r"ended with code -9$"):
        start(monkeypatch, "import os; os.kill(os.getpid(), 9)")


def test_a_p2pd_that_complains_and_exits_is_quoted(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UserError, match="did not start: bad address; check the addresses"):
        start(monkeypatch, "print('bad address'); raise SystemExit(2)")


STARTING_HOST = """
import asyncio, sys
from p2pdiloco_bootstrap.libp2p.p2pd.p2pd import running_p2pd
from p2pdiloco_daemon.system.libraries import prefer_fork

async def main():
    async with running_p2pd(sys.argv[1:]):
        print(flush=True)
        await asyncio.Event().wait()

prefer_fork()
asyncio.run(main())
"""


@pytest.mark.loopback
@pytest.mark.slow
def test_p2pd_ends_with_a_host_that_has_not_yet_connected_to_it(tmp_path: Path) -> None:
    with socket_prefix(tmp_path / "identity.key") as sockets:
        flags = [f"-listen=/unix{sockets}p2pd.sock", "-hostAddrs=/ip4/127.0.0.1/tcp/0"]
        command = [sys.executable, "-c", STARTING_HOST, *flags]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as host:
            assert host.stdout and host.stdout.readline()
            family = psutil.Process(host.pid).children()
            names = [process.name() for process in family]
            host.kill()
        try:
            wait_until("their end", lambda: not any(map(is_running, family)), 20)
        finally:
            for process in filter(is_running, family):
                process.kill()
    assert "p2pd" in names
