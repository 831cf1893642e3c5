"""What the page of a paused node says about the model in its directory."""

import asyncio
import socket
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest
from saved_runs import SavedRun

from p2pdiloco.limits.settings import Machine
from p2pdiloco_daemon.cli import join
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.limits.record import load_kept
from p2pdiloco_daemon.member.standby import build_standby
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.storage.layout import UNDELIVERED_FILE
from p2pdiloco_daemon.storage.page_file import note_page

pytestmark = pytest.mark.usefixtures("data")


def paused_status(directory: Path) -> JsonObject:
    """Pauses the directory's node, and returns what the page of its standby answers."""
    control = Controller(directory, load_kept(directory), Machine(1 << 34, 8))
    arguments = join.parse_options([f"--dir={directory}"])

    async def ask(page: socket.socket) -> JsonObject:
        noted = note_page(directory, page.getsockname()[1])
        url = f"{noted.url}api/status?token={noted.token}"
        await control.act("pause", {})
        standby = build_standby(arguments, Mock(listener=page, page=noted), control)
        serving = asyncio.create_task(standby._serve())
        async with aiohttp.ClientSession() as session, session.get(url) as answer:
            status: JsonObject = await answer.json()
        await control.act("leave", {})
        await serving
        return status

    with closing(socket.create_server(("127.0.0.1", 0))) as page:
        return asyncio.run(ask(page))


@pytest.mark.parametrize(
    ("case", "is_warned"),
    [("alone", True), ("serving", True), ("confirmed", False), ("extended", False)],
)
def test_a_paused_node_warns_of_an_unconfirmed_model(case: str, is_warned: bool) -> None:
    num_merges = 5 if case == "extended" else 10
    node = SavedRun.named("a").node(num_merges, None if case == "serving" else "finished")
    if case == "serving":
        (node / UNDELIVERED_FILE).touch()
    if case != "confirmed":
        (node / "node.json").unlink(missing_ok=True)
    status = paused_status(node)
    [finding] = status["findings"]
    assert status["state"] == "paused"
    assert ("no other machine has confirmed" in status["sentence"]) is is_warned
    assert (finding["tone"] == "warn") is is_warned
