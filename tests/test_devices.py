"""Runs the folder `devices` in a child, because the stand-in cannot be removed from a process."""

import subprocess
import sys
from pathlib import Path

import pytest
from selection import DRAWN

ROOT = Path(__file__).parents[1]


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.timeout(7200)  # This covers the whole folder; each test in it has its own limit.
def test_every_device_path_works_on_the_stand_in(
    request: pytest.FixtureRequest, pytestconfig: pytest.Config, tmp_path: Path
) -> None:
    markers = pytestconfig.getoption("markexpr")
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", f"--basetemp={tmp_path}"]
    if durations := pytestconfig.getoption("xmlpath"):
        options.append(f"--junitxml={Path(durations).with_suffix('.devices.xml')}")
    if commit := pytestconfig.getoption("draw"):
        options.append(f"--draw={commit}")
    command = [sys.executable, "-m", "pytest", *options, "-m", markers, "tests/devices"]
    child = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    for line in child.stdout.splitlines():
        word, _, text = line.partition(" ")
        if word == DRAWN:
            request.node.user_properties.append((DRAWN, text))
    if child.returncode:
        again = "To repeat it: make test TESTS=tests/devices"
        pytest.fail(f"{child.stdout}{child.stderr}\n{again}", pytrace=False)
