"""`p2pdiloco doctor` against real daemons."""

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from benchmarks.harness.daemons import PATIENCE_S, BootstrapProcess, Daemon, NodeProcess, wait_until
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1200)]

Doctor = Callable[..., dict[str, JsonObject]]
CHECKS = ["run", "python", "torch", "bootstrap peer", "clock", "reach", "upload", "memory", "disk"]


@pytest.fixture
def daemons() -> Iterator[list[Daemon]]:
    started: list[Daemon] = []
    yield started
    for daemon in started:
        daemon.end()


@pytest.fixture
def doctor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Doctor:
    monkeypatch.setenv("HOME", str(tmp_path / "guest"))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)

    def findings(*arguments: object, code: int = 0) -> dict[str, JsonObject]:
        capsys.readouterr()
        options = ["--listen", "127.0.0.1:0", "--device", "cpu", "--json"]
        got = main(["doctor", *map(str, arguments), *options])
        report = json.loads(capsys.readouterr().out)
        assert (got, report["ok"]) == (code, code == 0), report
        assert [each["check"] for each in report["findings"]] == CHECKS
        return {each["check"]: each for each in report["findings"]}

    return findings


def levels(found: dict[str, JsonObject], *checks: str) -> set[str]:
    return {found[check]["level"] for check in checks}


def test_an_invite_is_tested_without_joining_and_a_bootstrap_peer_that_is_down_is_named(
    tmp_path: Path, daemons: list[Daemon], doctor: Doctor
) -> None:
    daemons.append(boot := BootstrapProcess(tmp_path))
    found = doctor("p2pdiloco", "join", f"<{boot.invite[:70]}", f"{boot.invite[70:]}>.")
    assert levels(found, *CHECKS[3:]) == {"ok"}, found
    assert found["torch"]["text"].endswith("computes on cpu")
    assert "admits this machine to the run small" in found["bootstrap peer"]["text"]
    assert found["bootstrap peer"]["details"][0].endswith("connection ok, handshake ok")
    assert "this run needs" in found["memory"]["text"] and "this run needs" in found["disk"]["text"]

    boot.leave()
    assert read_members(boot.directory).members == ()
    found = doctor(boot.invite, code=1)
    assert found["bootstrap peer"]["details"][0].endswith("connection failed: connection refused")
    assert "start `p2pdiloco bootstrap` again" in found["bootstrap peer"]["advice"]
    assert levels(found, "clock", "reach", "upload") == {"skipped"}
    assert not (tmp_path / "guest").exists()


def test_with_no_run_no_home_and_a_broken_torch_it_still_reports(tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('no libcudnn')")
    done = subprocess.run(
        cli_command("doctor"),
        env=os.environ | {"PYTHONPATH": str(tmp_path), "HOME": "/dev/null", "XDG_DATA_HOME": ""},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert (done.returncode, done.stderr) == (1, "")
    assert "PROBLEM  torch          does not load: torch fails on import (" in done.stdout
    assert "ImportError: no libcudnn" in done.stdout and "[tested]" in done.stdout
    assert done.stdout.endswith("To fix: torch, disk.\n")


@pytest.mark.exhaustive
def test_a_node_is_examined_while_it_trains_is_paused_is_stopped_and_is_revoked(
    tmp_path: Path, daemons: list[Daemon], doctor: Doctor
) -> None:
    daemons.append(boot := BootstrapProcess(tmp_path))
    daemons.append(node := NodeProcess(tmp_path / "node", boot.invite))
    where = ("--dir", str(node.directory))
    wait_until("steps", lambda: node.get()["learner"]["step_s"])
    wait_until("a measured link", lambda: node.get()["traffic"]["upload_capacity_bytes_per_s"])
    found, status = doctor(*where), node.get()
    assert found["torch"]["text"].startswith("the running node computes on cpu")
    assert levels(found, "bootstrap peer", "clock", "reach", "upload") == {"ok"}
    assert status["network"]["restarts"] == status["learner"]["restarts"] == 0

    assert main(["limit", "--upload", "2mbit", *where]) == main(["pause", *where]) == 0
    wait_until("the pause", lambda: node.get()["state"] == "paused")
    found = doctor(boot.invite, *where)
    assert (
        "Paused" in found["run"]["text"]
        and "admits this machine" in found["bootstrap peer"]["text"]
    )
    assert node.get()["state"] == "paused"

    node.leave()
    files = {path: path.stat().st_mtime_ns for path in node.directory.rglob("*")}
    found = doctor(*where)
    assert found["run"]["text"] == "small; the node is stopped"
    assert found["upload"]["text"].startswith("at least")
    assert found["upload"]["text"].endswith("the node's limit is 2 Mbit/s")
    assert files == {path: path.stat().st_mtime_ns for path in node.directory.rglob("*")}

    assert main(["revoke", status["peer_id"], "--dir", str(boot.directory)]) == 0
    wait_until("the order at the bootstrap peer", lambda: read_members(boot.directory).num_orders)
    assert doctor(*where, code=1)["bootstrap peer"]["text"].endswith("a revoked member")
    assert [each.peer for each in read_members(boot.directory).members] == [status["peer_id"]]
