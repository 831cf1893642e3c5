"""The launchers that start the commands of benchmarks and tests."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_shared_forkserver_leaves_nothing_open_at_exit() -> None:
    program = "from benchmarks.harness.launchers import shared_forkserver; shared_forkserver()"
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", program]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert result.stderr == ""
