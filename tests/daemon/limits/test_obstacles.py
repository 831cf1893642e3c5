"""A pause does not end a node, whatever the machine lacks when the node is to start again."""

import asyncio
import errno
import io
import os
import socket
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn
from unittest.mock import Mock, patch

import pytest
from full_disk import FullDisk
from pydantic import TypeAdapter

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.limits import decision
from p2pdiloco.limits.settings import Limits, Machine
from p2pdiloco_bootstrap.libp2p.host_options import check_port_is_free
from p2pdiloco_daemon.cli import control as commands
from p2pdiloco_daemon.cli.node_client import NodeChoice
from p2pdiloco_daemon.limits import controller, obstacles
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.obstacles import failed_start, pause_for_room
from p2pdiloco_daemon.limits.record import NEW_RECORD, ControlState
from p2pdiloco_daemon.member import process as node_process
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.standby import Standby
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.storage.node_directory import NodeDirectory
from p2pdiloco_daemon.system import sensors
from p2pdiloco_daemon.training.learner.supervision import listener
from p2pdiloco_daemon.training.memory import resources

MACHINE = Machine(memory_bytes=1 << 34, num_cores=8)
NO_ROOM = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
PATIENCE_S = 60.0


class Restarted(BaseException):
    """Stands in for the exec."""


@pytest.fixture(autouse=True)
def disk(monkeypatch: pytest.MonkeyPatch) -> FullDisk:
    """Returns a disk that refuses the probe too while it is full."""
    disk = FullDisk(monkeypatch)

    def temporary_file(dir: Path) -> io.BufferedRandom:
        if disk.is_full:
            raise NO_ROOM
        return tempfile.TemporaryFile(dir=dir)

    monkeypatch.setattr(obstacles, "tempfile", SimpleNamespace(TemporaryFile=temporary_file))
    monkeypatch.setattr(controller, "POLL_S", 0.01)
    return disk


def restarted(directory: Path, state: ControlState) -> Controller:
    """Returns the controller of the next process, which gets the state as JSON."""
    adapter = TypeAdapter(ControlState)
    handed_over = adapter.validate_json(adapter.dump_json(state))
    return Controller(directory, handed_over, MACHINE, is_restart=True)


def cause(control: Controller) -> str | None:
    return control.status.pause.cause if control.status.pause else None


async def until_cause(control: Controller, wanted: str | None) -> None:
    await asyncio.wait_for(control.until(lambda: cause(control) == wanted), PATIENCE_S)


def throw(error: BaseException) -> NoReturn:
    raise error


def run_guarded(control: Controller, start: Callable[[], object]) -> None:
    with (
        patch.object(node_process, "hand_over", side_effect=Restarted),
        node_process._retrying_from_standby(Mock(options=JoinOptions(dir=Path())), control),
    ):
        start()


def test_a_resumed_node_waits_for_room_and_then_starts(tmp_path: Path, disk: FullDisk) -> None:
    async def scenario(control: Controller) -> None:
        async with control.watching():
            await control.act("pause", {})
            assert cause(control) == "asked"
            answer = await control.act("resume", {})
            assert answer.pause and f"the disk of {tmp_path} is full" in answer.pause.sentence
            disk.is_full = False
            await until_cause(control, None)

    disk.is_full = True
    asyncio.run(scenario(restarted(tmp_path, ControlState())))


def test_a_node_that_began_paused_waits_for_room_when_its_limit_ends(
    tmp_path: Path, disk: FullDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(control: Controller) -> None:
        async with control.watching():
            assert cause(control) == "battery"
            monkeypatch.setattr(sensors, "is_on_battery", lambda: False)
            await until_cause(control, "disk")

    monkeypatch.setattr(decision, "PLUGGED_S", 0.0)
    monkeypatch.setattr(sensors, "is_on_battery", lambda: True)
    disk.is_full = True
    record = replace(NEW_RECORD, limits=Limits().changed({"on_battery": "no"}))
    asyncio.run(scenario(Controller(tmp_path, ControlState(record), MACHINE)))


def test_a_restart_by_the_memory_watchdog_waits_and_can_leave(
    tmp_path: Path, disk: FullDisk
) -> None:
    async def scenario(control: Controller) -> None:
        async with control.watching():
            assert cause(control) == "disk"
            await control.act("leave", {})
            assert control.has_left and cause(control) is None

    disk.is_full = True
    asyncio.run(scenario(restarted(tmp_path, ControlState(use_min_memory=True))))


def test_a_full_disk_does_not_pause_a_node_that_has_begun(tmp_path: Path, disk: FullDisk) -> None:
    async def scenario(control: Controller) -> None:
        control.begin()
        async with control.watching():
            assert cause(control) is None and not control.must_stop

    disk.is_full = True
    asyncio.run(scenario(restarted(tmp_path, ControlState())))


def listen_on_a_taken_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        check_port_is_free(*taken.getsockname())


@pytest.mark.parametrize(
    ("start", "obstacle", "words"),
    [
        (lambda: throw(StoreError("Cannot use /\udcff/node.json.")), "disk", "node.json"),
        (lambda: throw(ExceptionGroup("", [ExceptionGroup("", [NO_ROOM])])), "disk", "No space"),
        (lambda: resources._require_host_memory(1 << 50, 0), "free_memory", "0 bytes are free"),
        (listen_on_a_taken_port, "port", "in use by another program"),
    ],
)
def test_a_failed_start_returns_to_the_standby_which_says_why(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    start: Callable[[], object],
    obstacle: str,
    words: str,
) -> None:
    async def standby(control: Controller) -> None:
        async with control.watching():
            pause = control.status.pause
            assert pause and pause.cause == obstacle and words in pause.sentence
            await control.act("resume", {})
            assert cause(control) is None

    monkeypatch.setattr(obstacles, "RETRY_S_MIN", 1e6)
    failing = restarted(tmp_path, ControlState())
    with pytest.raises(Restarted):
        run_guarded(failing, start)
    asyncio.run(standby(restarted(tmp_path, failing.state)))


def test_an_error_without_a_type_is_waited_out_only_on_a_full_disk(
    tmp_path: Path, disk: FullDisk
) -> None:
    control = restarted(tmp_path, ControlState())
    with pytest.raises(UserError):
        run_guarded(control, lambda: throw(UserError("tokenizing failed")))
    disk.is_full = True
    assert control.retries_after(UserError("tokenizing failed"))
    assert not control.retries_after(ExceptionGroup("", [NO_ROOM, KeyError("a bug")]))


def test_a_first_start_is_refused_but_the_way_into_a_pause_is_not(tmp_path: Path) -> None:
    control = Controller(tmp_path, ControlState(), MACHINE)
    control.begin()
    assert not control.retries_after(NO_ROOM)
    asyncio.run(control.act("pause", {}))
    assert control.retries_after(NO_ROOM)


def test_a_node_that_was_told_to_exit_does_not_wait(tmp_path: Path) -> None:
    assert not restarted(tmp_path, ControlState(NEW_RECORD.left())).retries_after(NO_ROOM)
    control = restarted(tmp_path, ControlState())
    control.is_signalled = True
    assert not control.retries_after(NO_ROOM)


def test_the_wait_doubles_until_a_start_has_lasted(tmp_path: Path) -> None:
    failure = None
    now = 0.0
    waits_s = []
    for lasted_s in [*[5.0] * 8, 3600.0]:
        now += lasted_s
        failure = failed_start(NO_ROOM, tmp_path, failure, now)
        assert failure and failure.pause_at(now) and not failure.pause_at(failure.retry_at)
        waits_s.append(failure.retry_at - now)
        now = failure.retry_at
    assert waits_s == [15, 30, 60, 120, 240, 480, 600, 600, 15]


def test_the_probe_leaves_no_file(tmp_path: Path) -> None:
    assert pause_for_room(tmp_path) is None and not list(tmp_path.iterdir())


def test_a_standby_does_without_the_socket_for_scripts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener, "socket_prefix", lambda _: throw(NO_ROOM))
    standby = SimpleNamespace(node_dir=NodeDirectory(tmp_path, "run", "owner", ()))
    scripts = listener.ScriptListener(lambda: "Paused.", "")
    asyncio.run(Standby._listen_for_scripts(standby, AsyncExitStack(), scripts))
    assert "no script can attach" in caplog.text


def test_resume_does_not_call_a_full_disk_a_limit(
    tmp_path: Path,
    disk: FullDisk,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    disk.is_full = True
    answer = Control(pause=pause_for_room(tmp_path))
    monkeypatch.setattr(commands, "find_target", lambda *_: None)
    monkeypatch.setattr(commands, "send_request", lambda *_: (None, answer))
    commands.run_resume(NodeChoice(port=0))
    assert capsys.readouterr().out.startswith("The node cannot resume yet. Paused: the disk of")
