"""A child is never forked from a process in which another thread that has run torch is left."""

import os
import sys
from pathlib import Path

import pytest

from benchmarks.harness.daemons import NodeProcess
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.swarm import Swarm

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="elsewhere children are executed"),
]

FORK_RECORDER = """
import os, sys, threading

torch_threads = set()

class ImportRecorder:
    def find_spec(self, name, *_):
        if name.split(".")[0] == "torch":
            torch_threads.add(threading.get_native_id())

def record_fork():
    alive = set(map(int, os.listdir("/proc/self/task")))
    others = torch_threads & alive - {threading.get_native_id()}
    with open(os.environ["RECORDED_FORKS"], "a") as file:
        print(f"torch loaded: {bool(torch_threads)}, other threads: {others or None}", file=file)

sys.meta_path.insert(0, ImportRecorder())
os.register_at_fork(before=record_fork)
"""


def test_a_node_forks_only_after_the_thread_that_has_imported_torch_has_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That thread takes MKL's locks as it exits, and a fork may copy them while held."""
    forks = tmp_path / "forks.txt"
    (tmp_path / "sitecustomize.py").write_text(FORK_RECORDER)
    with Swarm(tmp_path) as swarm:
        monkeypatch.setenv("RECORDED_FORKS", str(forks))
        monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), *sys.path]))
        node = NodeProcess(tmp_path / "node", swarm.first.invite, launcher=EXECUTED)
        try:
            node.until("a step", lambda status: status["learner"]["step_s"])
        finally:
            node.end()
    assert set(forks.read_text().splitlines()) == {"torch loaded: True, other threads: None"}
