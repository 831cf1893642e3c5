"""Reads `tests/durations.json`, which says how long the costly tests take.

`make durations` runs this file, to update the stored durations from pytest's JUnit reports.
"""

import json
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).parents[2]
STORED = ROOT / "tests/durations.json"

COSTLY_S = 0.5
"""A test that takes this long is costly. Most tests are quicker, and are not stored."""


def read_durations(path: Path = STORED) -> dict[str, float]:
    """Returns the seconds that each costly test takes, by its id."""
    files = json.loads(path.read_text())
    return {f"{file}::{name}": seconds for file in files for name, seconds in files[file].items()}


def update_durations(reports: Iterable[Path], path: Path = STORED) -> None:
    """Stores the times of the tests that passed. Others keep theirs, unless they are gone."""
    durations = read_durations(path)
    for report in sorted(reports, key=lambda each: each.stat().st_mtime):
        durations |= _passed_tests(report)
    kept = {
        test_id: seconds
        for test_id, seconds in durations.items()
        if seconds >= COSTLY_S and _exists(test_id)
    }
    _write(kept, path)


def _passed_tests(report: Path) -> dict[str, float]:
    durations = {}
    for case in ElementTree.parse(report).iter("testcase"):
        if not any(child.tag in ("skipped", "failure", "error") for child in case):
            file = case.attrib["classname"].replace(".", "/") + ".py"
            durations[f"{file}::{case.attrib['name']}"] = float(case.attrib["time"])
    return durations


def _exists(test_id: str) -> bool:
    file, _, name = test_id.partition("::")
    function = name.partition("[")[0]
    return (ROOT / file).is_file() and f"def {function}(" in (ROOT / file).read_text()


def _write(durations: Mapping[str, float], path: Path) -> None:
    files: dict[str, dict[str, float]] = {}
    for test_id, seconds in durations.items():
        file, _, name = test_id.partition("::")
        files.setdefault(file, {})[name] = round(seconds, 1)
    path.write_text(json.dumps(files, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    update_durations(map(Path, sys.argv[1:]))
