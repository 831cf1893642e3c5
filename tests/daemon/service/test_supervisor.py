"""When the supervisor starts a node again, with shell scripts for nodes."""

import logging
import re
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from p2pdiloco_daemon.limits.record import load_record, save_record
from p2pdiloco_daemon.service import supervisor
from p2pdiloco_daemon.service.supervisor import Waits, last_note, supervise
from p2pdiloco_daemon.storage.files import lock_directory

BRIEF = Waits(first_s=0.001, longest_s=0.004, lock_s=0.001)


def supervised(folder: Path, *endings: str, waits: Waits = BRIEF) -> tuple[int, int]:
    """Each start runs the next of `endings`. Returns the exit code and the number of starts."""
    cases = "".join(f"{number}) {ending};; " for number, ending in enumerate(endings, 1))
    script = f'cd "$0"; echo >> starts; case $(($(wc -l < starts))) in {cases} esac'
    code = supervise(["/bin/sh", "-c", script, str(folder)], folder / "node", folder, waits)
    return code, len((folder / "starts").read_text())


def waits_in(caplog: pytest.LogCaptureFixture) -> list[float]:
    return [float(wait) for wait in re.findall(r"next try in (\S+) s", caplog.text)]


def test_a_crashed_node_is_started_again_after_ever_longer_waits(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    endings = ("kill -9 $$", "echo no disk >&2; exit 1", "exit 1", "exit 130", "exit 0")
    assert supervised(tmp_path, *endings) == (0, 5)
    assert waits_in(caplog) == [0.001, 0.002, 0.004, 0.004]
    assert "killed by signal 9" in caplog.text and "failed (no disk)" in caplog.text


def test_a_long_run_makes_the_next_wait_short_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    supervised(tmp_path, "exit 1", "exit 1", "exit 0", waits=Waits(first_s=0.001, healthy_s=0))
    assert waits_in(caplog) == [0.001, 0.001]


@pytest.mark.parametrize("code", [0, 2])
def test_a_clean_end_and_a_usage_error_are_final_and_noted(tmp_path: Path, code: int) -> None:
    assert supervised(tmp_path, f"echo one; echo p2pdiloco: why >&2; exit {code}") == (code, 1)
    assert (last_note(tmp_path) or "").endswith(": why")


def test_it_waits_for_a_node_that_runs_in_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def end_the_other_node(wait_s: float) -> None:
        assert not (tmp_path / "starts").exists()
        assert "already runs" in (last_note(tmp_path) or "")
        lock.close()

    with lock_directory(tmp_path / "node") as lock:
        monkeypatch.setattr(time, "sleep", end_the_other_node)
        assert supervised(tmp_path, "exit 0") == (0, 1)
        assert lock.closed


def test_the_supervisor_imports_nothing_heavy() -> None:
    check = f"import sys, {supervisor.__name__}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", check], text=True).split()
    assert not {"torch", "numpy", "pydantic", "aiohttp"} & set(loaded)


@pytest.mark.slow
def test_the_command_in_a_unit_of_0_2_0_starts_a_node(tmp_path: Path) -> None:
    """It gets as far as the node's own verdict on a directory whose member has left."""
    notes, directory = tmp_path / "notes", tmp_path / "node"
    directory.mkdir()
    save_record(directory, replace(load_record(directory), ended="left"))
    installed = [sys.executable, "-P", "-m", "p2pdiloco_daemon.service.supervisor"]
    options = ["--port=0", "--listen=127.0.0.1:0", "--device=cpu"]
    subprocess.run([*installed, notes, directory, *options], check=True)
    assert "the node has ended: this node has left its run" in (last_note(notes) or "")
