"""pause, resume, leave and limit without a running node."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_daemon.cli import node_client
from p2pdiloco_daemon.cli.join import parse_options
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits.record import load_record
from p2pdiloco_daemon.storage import directories
from p2pdiloco_daemon.storage.files import lock_directory


@pytest.fixture(autouse=True)
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The node joined last. Nothing reaches the person's own directory."""
    monkeypatch.setattr(directories, "data_directory", lambda: tmp_path / "data")
    directory = tmp_path / "node"
    directory.mkdir()
    (directory / "join.json").write_text(json.dumps({"run_id": "", "owner": "", "bootstraps": []}))
    directories.remember_last_node(directory)
    return directory


def test_limits_are_stored_for_the_next_start(
    node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        main(["limit", "--upload", "600", "kB/s", "--traffic", "20GB/day", "--threads", "3"]) == 0
    )
    assert main(["limit", "--dir", str(node), "--traffic", "none"]) == 0
    capsys.readouterr()
    assert main(["limit"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        f"Limits of the node in {node}, which is not running:",
        "  upload      4.8Mbit/s",
        "  memory      none",
        "  threads     3",
        "  hours       none",
        "  traffic     none (0 bytes used today)",
        "  writes      50GB/day (default)",
        "  on battery  yes",
    ]


def test_a_pause_is_stored_and_taken_back(node: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["pause", "until", "6pm"]) == 0
    assert capsys.readouterr().out.startswith("Paused until 18:00")
    assert load_record(node).standing.is_paused
    assert main(["resume"]) == 0
    assert not load_record(node).standing.is_paused


def test_the_service_does_not_start_a_node_that_has_left(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["leave"]) == 0
    assert main(["limit", "--threads", "1"]) == 0
    assert main(["join", "--unless-ended"]) == 0
    assert "has left its run, so it is not started" in capsys.readouterr().out


def test_a_node_that_cannot_be_reached_is_told(
    node: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_client, "NOTE_S", 0.1)
    with lock_directory(node):
        assert main(["pause"]) == 2
    assert main(["pause", "--dir", str(node.parent)]) == 2
    assert main(["pause", "--port", str(probe_port("127.0.0.1", 0))]) == 2
    causes = ("has not recorded its port", "there is no node in", "no node answers on port")
    for cause, line in zip(causes, capsys.readouterr().err.splitlines(), strict=True):
        assert cause in line


def test_a_paused_node_imports_no_torch() -> None:
    code = "import sys, p2pdiloco_daemon.member.process; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_pause_keeps_every_option_that_the_directory_does_not() -> None:
    words = (
        "join --dir /n --port 0 --listen [::]:1 --stay --via a --via b --attach --serve --shard "
        "--allow-code 0123456789ab --rollout-backend vllm --pacing-target 0.5 --device cpu "
        "--devices 2 --data /d --base /b --precision bf16 --micro-batch 2 "
        "--gradient-checkpointing on --supervisor-fd 0 --credit --events --compile "
        "--announce [2001:db8::7]:80 --serve-hours 0 --serve-until 9 --unless-ended --no-upnp "
        "--verbose --tunnel off --hide-result --prompt-column q --follow --ollama hers --json"
    )
    before = parse_options(words.split()[1:])
    assert parse_options(before.for_successor().to_argv()) == before
    remembered = {"invite", "name", "limits"}
    untried = vars(before).keys() - before.given
    assert untried == {*remembered, "handover_fd", "given", "run", "forget", "new_key"}
