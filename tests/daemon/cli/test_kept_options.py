"""A node starts as it did the last time, unless it is told otherwise."""

import asyncio
import socket
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from command_lines import set_default_port
from saved_runs import SavedRun

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member import claim as node_claim
from p2pdiloco_daemon.member import process as node_process
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.option_checks import require_suitable
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.process import _train
from p2pdiloco_daemon.member.standby import StandbyOutcome
from p2pdiloco_daemon.storage.join_options import remember_options, remembered_options
from p2pdiloco_daemon.storage.layout import UNDELIVERED_FILE
from p2pdiloco_daemon.storage.page_file import noted_page

Join = Callable[[str], set[str]]


@pytest.fixture
def node(data: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of a node that ends where it would load torch."""
    monkeypatch.setattr(node_claim, "open_gate", lambda *_: None)
    monkeypatch.setattr(node_claim, "configure_logging", lambda: None)
    standby = SimpleNamespace(wait=lambda: StandbyOutcome.RUN)
    monkeypatch.setattr(node_process, "build_standby", lambda *_: standby)
    monkeypatch.setattr(node_process, "_train", lambda *_: 0)
    monkeypatch.setattr(node_process, "_deliver", lambda *_: 0)
    remember_options(directory := SavedRun.named("a").node(), ["--port=0"])
    return directory


@pytest.fixture
def start(node: Path) -> Join:
    def start(line: str) -> set[str]:
        assert main(["join", *line.split()]) == 0
        return set(remembered_options(node) or ()) - {"--port=0"}

    return start


def test_a_plain_join_takes_the_last_options_and_says_so(
    start: Join, node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = start("--device cpu --stay --via a --via b --listen 127.0.0.1:0")
    assert start("") == start(f"--dir {node}") == start("--supervisor-fd 0") == options
    assert "as at the last start: --port=0 --listen=127.0.0.1:0" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("before", "now", "left"),
    [
        ("--device cpu --stay", "--device cuda", "--device=cuda --stay"),
        ("--device cpu --precision bf16", "--device auto --precision auto", ""),
        ("--listen 127.0.0.1:0 --via a", "--listen 0.0.0.0:0 --via b", "--via=b"),
        ("--devices 2 --shard", "--device cpu", "--device=cpu"),
        ("--devices 2 --shard", "--devices 4", "--devices=4 --shard"),
        ("--devices 2", "--shard", "--devices=2 --shard"),
        ("--device cpu --attach", "--devices 2", "--devices=2"),
        ("--stay --credit --micro-batch 2", "--forget stay --forget micro-batch", "--credit"),
        ("--no-upnp", "--stay", "--no-upnp --stay"),
        ("--no-upnp", "--forget no-upnp", ""),
        ("--serve --pacing-target 1", "--forget serve", ""),
        ("--rollouts --pacing-target 1", "--forget rollouts", ""),
        ("--stay --credit", "--forget all --port 0 --compile", "--compile"),
    ],
)
def test_options_are_replaced_and_taken_back(start: Join, before: str, now: str, left: str) -> None:
    start(before)
    assert start(now) == set(left.split())


def test_the_service_and_a_script_get_only_the_options_that_they_give(
    start: Join, node: Path
) -> None:
    start("--stay --devices 2")
    assert start(f"--dir {node} --port 0 --supervisor-fd 0 --credit") == {"--credit"}


def test_an_option_that_was_refused_is_not_kept(
    start: Join, node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise UserError("leave out --serve")

    start("--stay")
    monkeypatch.setattr(node_process, "_train", refuse)
    assert main(["join", "--serve"]) == 2
    assert remembered_options(node) == ("--port=0", "--stay")


@pytest.mark.parametrize(
    ("line", "is_kept"),
    [
        ("--via 192.0.2.7:8600", False),
        ("--via /ip4/192.0.2.7/tcp/1/p2p/12D3", False),
        ("--pacing-target 1", False),
        ("--base .", False),
        ("--no-upnp", True),
    ],
)
def test_a_running_node_that_fails_keeps_its_options_unless_one_is_at_fault(
    line: str, is_kept: bool, node: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_node(options: NodeOptions, *_: object) -> None:
        async with asyncio.TaskGroup():
            require_suitable(options, RunSpec(name="a"))
            raise UserError("the disk is full")

    monkeypatch.setattr(node_process, "_train", _train)
    monkeypatch.setattr("p2pdiloco_daemon.member.app.run_node", run_node)
    monkeypatch.setattr("gc.freeze", lambda: None)
    assert main(["join", "--attach", *line.split()]) == 2
    assert (remembered_options(node) != ("--port=0",)) == is_kept


@pytest.mark.parametrize(
    "word", ["--of-a-later-release", "--port=many", "--port", "--stay=no", "--tunnel=maybe"]
)
def test_saved_options_that_are_not_understood_have_a_way_out(
    word: str, start: Join, node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    remember_options(node, [word])
    assert main(["join"]) == 2 and "--forget all" in capsys.readouterr().err
    assert start("--forget all --port 0") == set()


def test_a_taken_port_fails_only_if_it_was_asked_for(
    start: Join, node: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        set_default_port(monkeypatch, JoinOptions, port)
        start("--forget port")
        page = noted_page(node)
        assert page and page.port != port and f"port {port} is taken" in caplog.text
        start(f"--unless-ended --port {port}")
        assert main(["join", "--port", str(port)]) == 2


def test_a_finished_node_is_started_at_login_while_it_owes_the_model(
    node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    remember_options(finished := SavedRun.named("b").node(10, "finished"), ["--port=0"])
    assert main(["join", "--unless-ended", "--run", "b"]) == 0
    assert "so it is not started" in capsys.readouterr().out
    (finished / UNDELIVERED_FILE).touch()
    assert main(["join", "--unless-ended", "--run", "b"]) == 0
    assert "so it is not started" not in capsys.readouterr().out
