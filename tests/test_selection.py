"""The parts of `make test-all` leave nothing out, and a commit always draws the same slice."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
BY_FILE, BY_CASE = "tests/test_layout.py", "tests/library/simulation/test_trials.py"


def collected(*options: str) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, BY_FILE]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    return [line for line in done.stdout.splitlines() if "::" in line]


def test_each_test_is_in_exactly_one_part() -> None:
    first, second = collected("--part=1/2", BY_CASE), collected("--part=2/2", BY_CASE)
    assert first and second and sorted(first + second) == sorted(collected(BY_CASE))


def test_a_slice_depends_on_the_commit_alone() -> None:
    first, again, other = (collected(f"--slice={each}") for each in "aab")
    assert first == again != other
    assert len(first) == len(other) == 24
