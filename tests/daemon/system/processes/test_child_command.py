"""A supervised command leaves when it is told to, and its last words arrive."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.daemons import is_running, wait_until
from p2pdiloco_daemon.system.processes import child_command
from p2pdiloco_daemon.system.processes.child_command import ChildCommand, run_command
from p2pdiloco_daemon.system.processes.command import CommandOutput

LEAVING = "trap 'printf goodbye >&2; exit 3' TERM; echo ready; while :; do :; done"
DEAF = "trap '' TERM; echo ready; read _ <&1"

AS_SCRIPT = """
import os, sys
from p2pdiloco_daemon.system.processes.child_command import receive_invocation
script, *_ = receive_invocation(*map(int, sys.argv[1:]))
os.execvp("sh", ["sh", "-c", script])
"""

PARENT = """
import asyncio
from p2pdiloco_daemon.system.processes import child_command
child_command._MODULE = "as_script"
script = "echo $$; exec sleep 600"
asyncio.run(child_command.run_command([script], None, stdout_fd=1, stderr_fd=2))
"""


@pytest.fixture(autouse=True)
def shell_scripts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "as_script.py").write_text(AS_SCRIPT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(child_command, "_MODULE", "as_script")


async def started(script: str) -> tuple[ChildCommand, CommandOutput]:
    is_ready = asyncio.Event()
    output = CommandOutput(lambda _: is_ready.set(), print)
    command = await ChildCommand.start([script], None, output=output)
    await is_ready.wait()
    return command, output


def stopped(script: str) -> tuple[int | None, str]:
    async def stop() -> tuple[int | None, str]:
        command, output = await started(script)
        await command.stop()
        return command.returncode, output.last_line

    return asyncio.run(stop())


def test_a_command_may_leave_in_good_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_command, "DRAIN_S", 60)
    assert stopped(LEAVING) == (3, "goodbye")


def test_a_command_that_does_not_leave_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_command, "LEAVE_S", 0)
    assert stopped(DEAF) == (-signal.SIGKILL, "ready")


def test_a_second_ctrl_c_kills_the_command() -> None:
    async def interrupt() -> int:
        command, _ = await started(DEAF)
        stopping = asyncio.create_task(command.stop())
        asyncio.get_running_loop().call_soon(stopping.cancel)
        await asyncio.wait((stopping,))
        return await command.wait()

    assert asyncio.run(interrupt()) == -signal.SIGKILL


def test_a_command_that_runs_to_its_end_gives_its_code_and_output(
    capfd: pytest.CaptureFixture[str],
) -> None:
    running = run_command(["echo one; echo two >&2; exit 3"], None, stdout_fd=1, stderr_fd=2)
    assert asyncio.run(running) == 3
    assert capfd.readouterr() == ("one\n", "two\n")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a child of this")
def test_such_a_command_ends_when_its_parent_is_killed() -> None:
    with subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE) as parent:
        assert parent.stdout
        command = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
    wait_until("its end", lambda: not is_running(command))
