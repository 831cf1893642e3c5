"""Stored durations order the tests and split them into parts, and never leave one out."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from durations import read_durations, update_durations
from scheduling import longest_first, split

ROOT = Path(__file__).parents[1]
BY_FILE = "tests/test_layout.py"
BY_CASE = "tests/library/simulation/test_quorum_runs.py"


def collected(*options: str) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, BY_FILE]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    return [line for line in done.stdout.splitlines() if "::" in line]


@pytest.mark.slow
def test_each_test_is_in_exactly_one_part() -> None:
    first, second = collected("--part=1/2", BY_CASE), collected("--part=2/2", BY_CASE)
    assert first
    assert second
    assert sorted(first + second) == sorted(collected(BY_CASE))


@pytest.mark.slow
def test_an_empty_part_passes() -> None:
    assert collected("--part=2/2") == []


def test_the_longest_file_comes_first_and_keeps_its_order_and_its_part() -> None:
    durations = {"a.py::one": 4.0, "b.py::two": 2.0, "b.py::one": 7.0, "c.py::one": 5.0}
    groups = [group.test_ids for group in longest_first(durations, durations)]
    assert groups == [["b.py::two", "b.py::one"], ["c.py::one"], ["a.py::one"]]
    parts = split(durations, durations, 2)
    assert parts == [{"b.py::two", "b.py::one"}, {"c.py::one", "a.py::one"}]


@pytest.mark.parametrize("durations", [{}, {"0.py::one": 9000.0}, {"gone.py::one": 5.0}])
def test_no_stored_duration_changes_which_tests_run(durations: dict[str, float]) -> None:
    test_ids = [f"{number}.py::{name}" for number in range(5) for name in ("one", "two")]
    ordered = [each for group in longest_first(test_ids, durations) for each in group.test_ids]
    assert sorted(ordered) == test_ids
    assert sorted(each for part in split(test_ids, durations, 3) for each in part) == test_ids


def test_only_the_costly_tests_that_exist_are_stored_and_a_failure_changes_nothing(
    tmp_path: Path,
) -> None:
    name = "test_a_package_names_parts_that_exist"
    stored = tmp_path / "durations.json"
    before = {f"{name}[quick]": 5.0, f"{name}[fails]": 5.0, "test_that_is_gone": 5.0}
    stored.write_text(json.dumps({BY_FILE: before}))
    report = tmp_path / "report.xml"
    report.write_text(f"""<testsuite>
        <testcase classname="tests.test_layout" name="{name}[quick]" time="0.2"/>
        <testcase classname="tests.test_layout" name="{name}[new]" time="3.04"/>
        <testcase classname="tests.test_layout" name="{name}[fails]" time="0"><failure/></testcase>
    </testsuite>""")
    update_durations([report], stored)
    expected = {f"{BY_FILE}::{name}[fails]": 5.0, f"{BY_FILE}::{name}[new]": 3.0}
    assert read_durations(stored) == expected
