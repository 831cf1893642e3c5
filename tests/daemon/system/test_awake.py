"""The lock on sleep. Tests must not keep this machine awake, so a script stands in for the tool."""

import asyncio
import logging
import os
import platform
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from pydantic import TypeAdapter

from benchmarks.harness.daemons import wait_until
from p2pdiloco_daemon.limits.record import ControlState
from p2pdiloco_daemon.system import awake, sensors
from p2pdiloco_daemon.system.awake import keeping_awake

WSL = "5.15.167.4-microsoft-standard-WSL2"
HOLDER = f"""
import asyncio, platform, psutil, sys
from {awake.__name__} import keeping_awake
platform.release, psutil.sensors_battery = lambda: sys.argv[1], lambda: None
async def main():
    async with keeping_awake("Testing"):
        await asyncio.Event().wait()
asyncio.run(main())
"""


@pytest.fixture
def lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file that has the tool's command line for as long as the tool's command runs."""
    monkeypatch.setattr(awake, "POLL_S", 0.01)
    monkeypatch.setattr(sensors, "is_on_battery", lambda: None)
    monkeypatch.setattr(platform, "release", lambda: "6.1.0")
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    lock = tmp_path / "lock"
    hold = f'echo "${{0##*/}} $*" > {lock}.new; mv {lock}.new {lock}'
    stand_in(tmp_path, f'{hold}; for last; do :; done; "$last"; rm {lock}')
    stand_in(tmp_path, f"{hold}; cat; rm {lock}", ("powershell.exe",))
    return lock


def stand_in(
    folder: Path, script: str, names: tuple[str, ...] = ("systemd-inhibit", "caffeinate")
) -> None:
    for name in names:
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)


async def until(holds: Callable[[], object]) -> None:
    await asyncio.to_thread(wait_until, "the lock to change", holds, 60)


@pytest.mark.parametrize(
    ("system", "line"),
    [
        ("linux", "systemd-inhibit --what=sleep --who=p2pdiloco --why=Testing cat\n"),
        ("darwin", "caffeinate -i cat\n"),
    ],
)
def test_the_lock_is_held_while_it_is_wanted_on_mains_power(
    lock: Path, monkeypatch: pytest.MonkeyPatch, system: str, line: str
) -> None:
    facts = {"is_idle": False, "is_on_battery": False}
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr(sensors, "is_on_battery", lambda: facts["is_on_battery"])

    async def scenario() -> None:
        async with keeping_awake("Testing", lambda: not facts["is_idle"]):
            await until(lock.exists)
            for name in facts:
                assert await asyncio.to_thread(lock.read_text) == line
                facts[name] = True
                await until(lambda: not lock.exists())
                facts[name] = False
                await until(lock.exists)

    asyncio.run(scenario())
    wait_until("the release", lambda: not lock.exists(), 60)


@pytest.mark.parametrize("release", ["6.1.0", WSL])
def test_the_lock_ends_with_a_killed_process(lock: Path, release: str) -> None:
    with subprocess.Popen([sys.executable, "-c", HOLDER, release]) as process:
        try:
            wait_until("the lock", lock.exists, 60)
            assert lock.read_text().startswith("powershell.exe") == (release == WSL)
        finally:
            process.kill()
    wait_until("the release", lambda: not lock.exists(), 60)


@pytest.mark.parametrize(
    "cause", ["Access denied", "No such file", "Windows refused", "did not answer"]
)
def test_a_lock_that_cannot_be_had_is_mentioned_once(
    lock: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, cause: str
) -> None:
    caplog.set_level(logging.INFO, awake.__name__)
    if cause == "Access denied":
        stand_in(lock.parent, "echo Failed to inhibit: Access denied >&2; exit 1")
    elif cause == "No such file":
        monkeypatch.setenv("PATH", str(lock.parent / "empty"))
    elif cause == "Windows refused":
        monkeypatch.setattr(platform, "release", lambda: WSL)
        stand_in(lock.parent, "echo Windows refused >&2; exit 1", ("powershell.exe",))
    else:
        stand_in(lock.parent, "exec sleep 600")
        monkeypatch.setattr(awake, "GRANT_S", 0.01)

    async def scenario() -> None:
        async with keeping_awake("Testing"):
            await until(lambda: caplog.messages)
            await asyncio.sleep(10 * awake.POLL_S)

    asyncio.run(scenario())
    [message] = caplog.messages
    assert "cannot be kept awake" in message and cause in message


def test_a_lock_that_cannot_be_had_is_not_mentioned_again_after_a_pause(
    lock: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, awake.__name__)
    stand_in(lock.parent, "echo Failed to inhibit: Access denied >&2; exit 1")
    handover = TypeAdapter(ControlState)

    def levels() -> list[int]:
        return [record.levelno for record in caplog.records if record.name == awake.__name__]

    async def process(state: ControlState) -> ControlState:
        num_before = len(levels())
        async with keeping_awake("Testing", told=state):
            await until(lambda: len(levels()) > num_before)
        return handover.validate_json(handover.dump_json(state))

    asyncio.run(process(asyncio.run(process(ControlState()))))
    assert levels() == [logging.INFO, logging.DEBUG]
