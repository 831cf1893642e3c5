"""The parts of the harness that run on the last release's code use names that it has."""

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.released_code import LAST_RELEASE, ROOT, is_in_history, unpack_release


@pytest.mark.exhaustive
@pytest.mark.skipif(not is_in_history(LAST_RELEASE), reason="needs the repository's history")
def test_a_timed_node_and_its_learner_import_with_the_last_release(tmp_path: Path) -> None:
    release = unpack_release(LAST_RELEASE, tmp_path)
    (tmp_path / "benchmarks").symlink_to(ROOT / "benchmarks")
    code = "from benchmarks.harness import paced_learner, timed_node"
    subprocess.run([*release.wrapper, sys.executable, "-P", "-c", code], check=True)
