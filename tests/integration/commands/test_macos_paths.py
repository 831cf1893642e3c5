"""A run completes without /proc, memfd, prctl and the forkserver, and within macOS's limits."""

import os
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from tiny_checkpoint import write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon, free_port, wait_until
from benchmarks.harness.launchers import EXECUTED
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]


@pytest.mark.skipif(sys.platform != "linux", reason="a Mac takes these paths in every test")
def test_train_and_a_friend_reach_the_export(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent / "macos"), prepend=os.pathsep)
    monkeypatch.setenv("MACOS_SHELL", "1")
    words = ["train", str(tmp_path / "sums.toml"), "--wait-for", "2", "--epochs", "1000"]
    words += ["--model", str(write_checkpoint(tmp_path / "base"))]
    words += ["--data", str(write_chats(tmp_path / "chats.jsonl"))]
    words += ["--listen=127.0.0.1", "--no-upnp", f"--port={free_port()}", "--status-port=0"]
    with ExitStack() as stack:
        owner = PagedDaemon(tmp_path / "owner", words, launcher=EXECUTED)
        stack.callback(owner.end)
        friend = NodeProcess(tmp_path / "friend", owner.line_starting(PREFIX), launcher=EXECUTED)
        stack.callback(friend.end)
        status = owner.until("merges", lambda s: (s["completion"] or {}).get("tokens_merged"))
        mapped = [each.path for each in psutil.Process(friend.process.pid).memory_maps()]
        assert not any("memfd:" in path for path in mapped), "the node took Linux's paths"
        owner.children()
        assert main(["finish", "--dir", status["directory"]]) == 0
        for each in (owner, friend):
            assert each.process.wait(PATIENCE_S) == 0, each.words()
            assert "Traceback" not in each.words()
        wait_until("its children to end", owner.left_nothing)
    assert "not the final" not in owner.words()
    assert (tmp_path / "sums-model/model.safetensors").exists()
