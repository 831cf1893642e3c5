"""A supervised command leaves when it is told to, and its last words arrive."""

import asyncio
import signal

import pytest

from p2pdiloco_daemon.system.processes import child_command
from p2pdiloco_daemon.system.processes.child_command import ChildCommand
from p2pdiloco_daemon.system.processes.command import CommandOutput

LEAVING = "trap 'printf goodbye >&2; exit 3' TERM; echo ready; while :; do :; done"
DEAF = "trap '' TERM; echo ready; read _ <&1"


@pytest.fixture(autouse=True)
def shell_scripts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_command, "cli_command", lambda script, *_: ["sh", "-c", script])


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
