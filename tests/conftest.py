"""Applies `tests/support/selection.py` to the collected tests, and keeps them off the system's bus
and out of each other's logs."""

import gc
import logging
import os
import re
from collections.abc import Generator, Iterator

import pytest
import selection
from durations import read_durations
from selection import DRAWN, Case
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling

from p2pdiloco_daemon.system import terminal
from p2pdiloco_daemon.system.log_file import close_log_file

# No node of a test asks the real logind to keep this machine awake.
os.environ["DBUS_SYSTEM_BUS_ADDRESS"] = f"unix:path={os.devnull}"

# No test contacts a public relay. Those of the tunnel name a relay of their own, inside a lab.
os.environ["P2PDILOCO_RELAYS"] = "none"

collect_ignore = ["clients", "devices"]
"""`make test-clients` runs the first folder, and `test_devices.py` runs the second in a child."""


class ByFile(LoadScopeScheduling):  # type: ignore[misc]
    def _split_scope(self, nodeid: str) -> str:
        return selection.group_of(nodeid)


@pytest.fixture(autouse=True)
def _log_levels() -> Iterator[None]:
    """Resets the levels that a command has set, which would hide later tests' warnings."""
    yield
    for name in list(logging.root.manager.loggerDict):
        if name.startswith("p2pdiloco") and (logger := logging.getLogger(name)).level:
            logger.setLevel(logging.NOTSET)


@pytest.fixture(autouse=True)
def _full_output(monkeypatch: pytest.MonkeyPatch) -> None:
    """Undoes the brief output that a command has chosen, and drops the lines for its log file."""
    monkeypatch.setattr(terminal, "_is_brief", False)
    close_log_file()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", metavar="K/N", help="run the K-th of N parts of the tests")
    parser.addoption("--draw", metavar="COMMIT", help="of the costly tests, run those it draws")


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> ByFile:
    return ByFile(config, log)


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    durations = read_durations()
    cases = {_case_of(item, durations): item for item in items}
    if commit := config.getoption("draw"):
        cases = _drawn(cases, commit)
    if part := config.getoption("part"):
        cases = _part(cases, part)
    config.hook.pytest_deselected(items=list(set(items) - set(cases.values())))
    if hasattr(config, "workerinput"):
        items[:] = [cases[case] for group in selection.longest_first(cases) for case in group]
    else:
        items[:] = cases.values()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keeps the garbage collector away from the imported modules, during their import and after.

    It would take a third of the collection's time, and a second in each later `gc.collect`.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        gc.collect()
        gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Lists the drawn tests. Their reports bring that from the workers, which have drawn them."""
    lines = {
        f"{DRAWN} {text}"
        for outcome in ("passed", "failed", "error", "skipped")
        for report in terminalreporter.stats.get(outcome, ())
        for name, text in getattr(report, "user_properties", ())
        if name == DRAWN
    }
    if lines:
        commit = terminalreporter.config.getoption("draw")
        terminalreporter.section(f"COMMIT={commit} draws these {len(lines)} tests")
        terminalreporter.line("\n".join(sorted(lines)))


def _case_of(item: pytest.Item, durations: dict[str, float]) -> Case:
    markers = frozenset(marker.name for marker in item.iter_markers())
    return Case(item.nodeid, markers, durations.get(item.nodeid))


def _drawn(cases: dict[Case, pytest.Item], commit: str) -> dict[Case, pytest.Item]:
    always = selection.always_run(list(cases))
    drawn = selection.draw(list(cases), commit, selection.recently_changed_files(commit))
    for case, pool in drawn.items():
        cases[case].user_properties.append((DRAWN, f"from {pool.value}: {case.id}"))
    return {case: item for case, item in cases.items() if case in always or case in drawn}


def _part(cases: dict[Case, pytest.Item], part: str) -> dict[Case, pytest.Item]:
    match = re.fullmatch(r"(\d+)/(\d+)", part)
    if not (match and 1 <= int(match[1]) <= int(match[2])):
        raise pytest.UsageError(f"expected a part such as 2/8, from 1/8 to 8/8, got {part}")
    chosen = set(selection.split(cases, int(match[2]))[int(match[1]) - 1])
    return {case: item for case, item in cases.items() if case in chosen}
