"""The demos that learn from rewards, on a tiny model."""

import signal
import subprocess
from functools import partial
from pathlib import Path

import pytest
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, free_port, wait_until
from p2pdiloco_daemon.system.processes.command import cli_command
from tests.integration.commands.test_demo_command import has_merged
from tests.support.accusations import is_accusation

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]


@pytest.mark.parametrize("task", ["rl", "agent"])
@pytest.mark.exhaustive
def test_an_rl_demo_runs_its_reward_file(tmp_path: Path, task: str) -> None:
    """A random model never gives a right answer, so the demo must end without an export."""
    model, port = str(write_checkpoint(tmp_path / "model")), free_port(2)
    command = cli_command("demo", "--task", task, "--json")
    where = ["--model", model, "--nodes", "2", "--dir", str(tmp_path / "demo"), "--port", str(port)]
    with subprocess.Popen([*command, *where], stderr=subprocess.PIPE, text=True) as demo:
        try:
            wait_until("some steps", partial(has_merged, demo, port, 3))
        finally:
            demo.send_signal(signal.SIGINT)
        _, said = demo.communicate(timeout=PATIENCE_S)
    assert demo.returncode == 2 and "the rewards never differed" in said
    assert not any(is_accusation(log.read_text()) for log in (tmp_path / "demo").glob("*.log"))
