"""A commit always draws the same sample of the costly tests, and the parts leave nothing out."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from durations import read_durations, update_durations
from selection import BUDGETS_S, Case, Pool, always_run, draw, longest_first, split

ROOT = Path(__file__).parents[1]
BY_FILE = "tests/test_layout.py"
BY_CASE = "tests/library/simulation/test_quorum_runs.py"


def case(test_id: str, stored_s: float | None = None, *markers: str) -> Case:
    return Case(f"tests/{test_id}", frozenset(markers), stored_s)


def costly(file: str, count: int, *markers: str) -> list[Case]:
    return [case(f"{file}::test_{number}", 10.0, *markers) for number in range(count)]


def collected(*options: str) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, BY_FILE]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    return [line for line in done.stdout.splitlines() if "::" in line]


def test_each_test_is_in_exactly_one_part() -> None:
    first, second = collected("--part=1/2", BY_CASE), collected("--part=2/2", BY_CASE)
    assert first and second and sorted(first + second) == sorted(collected(BY_CASE))


def test_a_draw_depends_on_the_commit_alone() -> None:
    first, again, other = (collected(f"--draw={each}", BY_CASE) for each in "aab")
    assert first == again != other


def test_new_and_essential_tests_and_the_quickest_of_a_file_always_run() -> None:
    new = case("test_a.py::test_new")
    essential = case("test_a.py::test_essential", 60.0, "essential")
    quickest = case("test_b.py::test_quickest", 2.0)
    others = [
        case("test_a.py::test_costly", 2.0),
        case("test_a.py::test_essential[more]", None, "essential", "exhaustive"),
        case("test_b.py::test_slower", 3.0),
        case("test_c.py::test_long", 60.0),
    ]
    assert always_run([*others, new, essential, quickest]) == {new, essential, quickest}


def test_each_pool_fills_its_time_and_every_test_in_a_pool_gets_its_turn() -> None:
    def twice_the_time(pool: Pool) -> int:
        return int(2 * BUDGETS_S[pool] / 10.0)

    files_and_markers = {
        Pool.TRAIN: ("test_train.py", "exhaustive", "train_command"),
        Pool.SEEDS: ("simulation/test_quorum_runs.py", "exhaustive", "further_seed"),
        Pool.DEVICES: ("devices/test_memory.py",),
        Pool.OTHERS: ("test_a.py",),
    }
    pools = {
        pool: costly(file, twice_the_time(pool), *markers)
        for pool, (file, *markers) in files_and_markers.items()
    }
    in_a_pool = [each for members in pools.values() for each in members]
    in_no_pool = costly("test_b.py", 4, "exhaustive", "further_seed")
    draws = [draw([*in_a_pool, *in_no_pool], f"commit {number}", []) for number in range(40)]
    for drawn in draws:
        for pool, members in pools.items():
            drawn_s = sum(each.expected_s for each in members if drawn.get(each) is pool)
            assert BUDGETS_S[pool] - 10.0 < drawn_s <= BUDGETS_S[pool]
    assert set().union(*draws) == set(in_a_pool)


@pytest.mark.parametrize("changed", ["p2pdiloco/compress/codec.py", "tests/test_codec.py"])
def test_the_tests_of_a_changed_file_are_drawn_first(changed: str) -> None:
    wanted = costly("test_codec.py", 3)
    assert set(wanted) <= set(draw([*costly("test_a.py", 500), *wanted], "a", [changed]))


@pytest.mark.parametrize(
    ("changed", "folder"),
    [
        ("p2pdiloco/strategies/quorum/announcer.py", "library/strategies/quorum"),
        ("daemon/p2pdiloco_daemon/training/reporting/reporter.py", "daemon/training/reporting"),
        ("daemon/p2pdiloco_daemon/cli/runs/owner.py", "daemon/cli"),
        ("bootstrap/p2pdiloco_bootstrap/http/peer_api.py", "bootstrap/http"),
    ],
)
def test_the_tests_of_a_changed_folder_are_drawn_before_others(changed: str, folder: str) -> None:
    wanted = costly(f"{folder}/test_b.py", 3)
    assert set(wanted) <= set(draw([*costly("library/test_a.py", 500), *wanted], "a", [changed]))


def test_a_changed_folder_leaves_time_for_the_changed_file_and_for_other_folders() -> None:
    own = costly("library/compress/test_codec.py", 3)
    beside = costly("library/compress/test_a.py", 100)
    others = costly("integration/test_b.py", 500)
    drawn = set(draw([*others, *beside, *own], "a", ["p2pdiloco/compress/codec.py"]))
    assert set(own) <= drawn
    assert len(drawn.intersection(beside)) > len(drawn.intersection(others)) > 0


def test_other_promises_are_drawn_before_more_cases_of_one() -> None:
    variants = [case(f"test_a.py::test_many[{number}]", 10.0) for number in range(500)]
    promises = costly("test_a.py", 3)
    assert set(promises) <= set(draw([*variants, *promises], "a", []))


def test_the_longest_file_comes_first_and_keeps_its_order_and_its_part() -> None:
    short = case("test_a.py::test_a", 4.0)
    long = [case("test_b.py::test_b", 2.0), case("test_b.py::test_a", 7.0)]
    middle = case("test_c.py::test_a", 5.0)
    assert longest_first([short, *long, middle]) == [long, [middle], [short]]
    assert split([short, *long, middle], 2) == [long, [middle, short]]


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
