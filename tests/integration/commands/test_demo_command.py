"""The demo, as a newcomer runs it: three nodes train, one is killed, the others agree."""

import http.client
import json
import os
import re
import signal
import subprocess
import urllib.request
from functools import partial
from pathlib import Path

import pytest
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, free_port, wait_until
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import sockets_of
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.node_directory import IDENTITY_FILE
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]

MERGES = 6


def status_of(port: int) -> JsonObject | None:
    try:
        url = f"http://127.0.0.1:{port}/api/status"
        with urllib.request.urlopen(url, timeout=2) as response:
            status: JsonObject = json.load(response)
            return status
    except OSError, ValueError, http.client.HTTPException:
        return None


def pid_of(directory: Path) -> int:
    """Of the daemon that holds the node's directory."""
    return int((directory / "lock").read_text())


def has_merged(demo: subprocess.Popen[str], port: int, merges: int) -> bool:
    assert demo.poll() is None, f"the demo ended early, with {demo.returncode}"
    status = status_of(port)
    return status is not None and status["merges_total"] >= merges


def says_that_node_2_merges(said: Path) -> bool:
    """Else a demo that has not looked at it yet could not tell what came of it."""
    return bool(re.search(r"node-2 [^;]* merges [1-9]", said.read_text()))


def outcome_with_a_kill(tmp_path: Path, *arguments: str, gain: float = 1.0) -> JsonObject:
    """Of a demo in which the second of three nodes is killed after some merges, and which goes on
    for twice as many."""
    port = free_port(3)
    where = ["--dir", str(tmp_path / "demo"), "--port", str(port)]
    with (tmp_path / "said").open("w") as said:
        demo = subprocess.Popen(
            cli_command("demo", "--json", *where, *arguments),
            stdout=subprocess.PIPE,
            stderr=said,
            text=True,
        )
    try:
        for offset in range(3):
            wait_until("all to merge", partial(has_merged, demo, port + offset, MERGES))
        wait_until("the demo to tell so", partial(says_that_node_2_merges, tmp_path / "said"))
        pid = pid_of(tmp_path / "demo" / "node-2")
        line = rf"{port + 1}/\?token=\w+ \(process {pid}\)"
        assert re.search(line, (tmp_path / "said").read_text())
        os.kill(pid, signal.SIGKILL)
        before = wait_until("a status", lambda: status_of(port))["merges_total"]
        wait_until("more merges", partial(has_merged, demo, port, before + 2 * MERGES))
        demo.send_signal(signal.SIGINT)
        output, _ = demo.communicate(timeout=PATIENCE_S)
    finally:
        if demo.poll() is None:
            demo.terminate()
            demo.communicate()

    assert demo.returncode == 0
    for offset in range(3):
        assert f"http://127.0.0.1:{port + offset}/?token=" in (tmp_path / "said").read_text()
    assert [status_of(port + offset) for offset in range(3)] == [None, None, None]
    outcome: JsonObject = json.loads(output.splitlines()[-1])
    assert [node["end"] for node in outcome["nodes"]] == [None, "killed by SIGKILL", None]
    assert not sockets_of(tmp_path / "demo" / "node-2" / IDENTITY_FILE)
    tokens = outcome["tokens"]
    assert tokens["merged"] > 0
    assert tokens["processed"] == sum(
        tokens[fate] for fate in ("merged", "pending", "rejected", "lost")
    )
    assert outcome["loss_after"] < outcome["loss_before"] - gain
    assert (Path(outcome["checkpoint"]) / "model.safetensors").exists()
    return outcome


def test_a_node_is_killed_and_the_others_agree(tmp_path: Path) -> None:
    outcome = outcome_with_a_kill(tmp_path)
    assert outcome["anchors_identical"] is True
    assert outcome["merges"] >= 18
    assert outcome["loss_before"] > 5


@pytest.mark.exhaustive
def test_the_chat_demo_fine_tunes_a_checkpoint(tmp_path: Path) -> None:
    model = str(write_checkpoint(tmp_path / "model"))
    outcome = outcome_with_a_kill(tmp_path, "--task", "chat", "--model", model, gain=0.05)
    assert outcome["anchors_identical"] is True


@pytest.mark.exhaustive
def test_nodes_that_gossip_go_on_without_one_and_end_with_one_model(tmp_path: Path) -> None:
    outcome = outcome_with_a_kill(tmp_path, "--strategy", "gossip")
    assert outcome["anchors_identical"] is True
