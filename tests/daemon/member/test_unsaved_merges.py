"""What the commands say when they stop a node whose disk is full."""

import asyncio
from functools import partial
from pathlib import Path

import pytest
from command_lines import run_command
from yarl import URL

from p2pdiloco.limits.settings import Machine
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.record import load_kept
from p2pdiloco_daemon.member.context import act_and_warn
from p2pdiloco_daemon.status.app import build_app, serving_page
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.page_file import note_page
from p2pdiloco_daemon.system.disk import SaveFailure
from tests.daemon.training.reporting.test_run_status import Reported

FULL = SaveFailure("No space left on device", is_disk_full=True)
SLOW = SaveFailure("the disk is too slow")


@pytest.mark.parametrize(
    ("command", "failure", "is_warned"),
    [
        ("pause", FULL, True),
        ("resume", FULL, False),
        ("pause", SLOW, False),
        ("pause", None, False),
    ],
)
def test_a_command_that_stops_a_node_on_a_full_disk_says_that_merges_are_dropped(
    command: str,
    failure: SaveFailure | None,
    is_warned: bool,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    reporter = Reported().reporter
    reporter.storage.disk.failure = failure
    controller = Controller(tmp_path, load_kept(tmp_path), Machine(1 << 34, 8))
    controller.begin()

    async def ask() -> int:
        token = note_page(node, 0).token
        act = partial(act_and_warn, controller, reporter.status)
        page = build_app(reporter.status, token, act=act)
        async with controller.watching(), serving_page(page, 0) as url:
            note_page(node, URL(url).port or 0)
            return await asyncio.to_thread(run_command, [command, f"--dir={node}"])

    node = tmp_path / "node"
    with lock_directory(node):
        (node / "join.json").touch()
        assert asyncio.run(ask()) == (1 if is_warned else 0)
    assert ("drops any merges that it could not save" in capsys.readouterr().err) is is_warned
