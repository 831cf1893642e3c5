"""The doctor's probes on a real disk, real ports and real children."""

import os
import socket
import sys
import threading
from pathlib import Path

import pytest

from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.storage.join_options import remember_paths
from p2pdiloco_daemon.system.sensors import container_limit_bytes
from p2pdiloco_daemon.workflows.doctor.deadline import within
from p2pdiloco_daemon.workflows.doctor.dialing import dial_all
from p2pdiloco_daemon.workflows.doctor.finding import Level
from p2pdiloco_daemon.workflows.doctor.machine_checks import examine_disk
from p2pdiloco_daemon.workflows.doctor.target import missing_data
from p2pdiloco_daemon.workflows.doctor.torch_check import TorchRequest, torch_finding, try_torch


@pytest.mark.parametrize(
    ("source", "timeout_s", "words"),
    [
        (
            "raise ImportError('no libcudnn')",
            300,
            "torch fails on import (ImportError: no libcudnn)",
        ),
        ("import os; os.kill(os.getpid(), 9)", 300, "its process was killed"),
        ("import signal; signal.pause()", 1, "no answer within 1 s"),
    ],
    ids=["raises", "dies", "hangs"],
)
def test_a_broken_torch_is_a_finding(
    source: str, timeout_s: float, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "torch.py").write_text(source)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), *sys.path]))
    finding = torch_finding(try_torch(TorchRequest(), timeout_s))
    assert finding.level is Level.PROBLEM
    assert finding.text.startswith(f"does not load: {words}")


def test_the_disk_is_tried_without_a_trace(tmp_path: Path) -> None:
    (long := tmp_path / ("long" * 50)).mkdir()
    disk = examine_disk(long / "not" / "yet")
    assert (disk.obstacle, disk.lacks, os.listdir(long)) == (None, (), [])
    assert disk.free_bytes > 0


def test_what_is_in_a_node_s_way_is_named(tmp_path: Path) -> None:
    (tmp_path / "node.json").write_text("mine")
    assert "already contains node.json" in examine_disk(tmp_path).obstacle
    assert "cannot be written: Not a directory" in examine_disk(tmp_path / "node.json").obstacle


def test_own_data_that_is_gone_is_named(tmp_path: Path) -> None:
    paths = [str(tmp_path / "a.txt"), str(tmp_path / "b*.txt")]
    remember_paths(RunFiles.in_directory(tmp_path), paths)
    for missing, name in zip(paths, ("a.txt", "b1.txt"), strict=True):
        assert missing_data(tmp_path) == missing
        (tmp_path / name).write_text("words")
    assert missing_data(tmp_path) is None


def test_each_address_says_how_far_it_got() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        up, down = server.getsockname()[1], deaf.getsockname()[1]
        transports = {
            f"/dns4/localhost/tcp/{up}": "name lookup ok, connection ok",
            f"/ip4/127.0.0.1/tcp/{down}": "connection failed: connection refused",
            f"/dns/{'a' * 70}/tcp/{up}": "name lookup failed",  # no name may be so long
            "/ip4/127.0.0.1/tcp/70000": "address failed",
        }
        attempts = dial_all([f"{transport}/p2p/First" for transport in transports])
    for attempt, (transport, words) in zip(attempts, transports.items(), strict=True):
        assert attempt.words().startswith(f"{transport}: {words}")


def test_a_call_that_never_returns_is_given_up() -> None:
    never = threading.Event()
    with pytest.raises(TimeoutError):
        within(0.01, never.wait)
    never.set()


@pytest.mark.parametrize(("text", "limit"), [("1000\n", 1000), ("max\n", None), (f"{2**62}", None)])
def test_a_container_s_limit_is_read(text: str, limit: int | None, tmp_path: Path) -> None:
    for name, content in {"proc/self/cgroup": "0::/a\n", "sys/fs/cgroup/memory.max": text}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(content)
    assert container_limit_bytes(tmp_path) == limit
