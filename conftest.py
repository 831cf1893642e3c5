"""Applies `tests/support/scheduling.py` to the collected tests, and keeps them off the system's bus
and out of each other's logs."""

import gc
import logging
import os
import re
from collections.abc import Generator, Iterator

import pytest
import scheduling
from durations import read_durations
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling

from p2pdiloco_daemon.system import terminal
from p2pdiloco_daemon.system.imports import freeze_objects
from p2pdiloco_daemon.system.log_file import close_log_file

# No node of a test asks the real logind to keep this machine awake.
os.environ["DBUS_SYSTEM_BUS_ADDRESS"] = f"unix:path={os.devnull}"

# No test contacts a public relay. Those of the tunnel name a relay of their own, inside a lab.
os.environ["P2PDILOCO_RELAYS"] = "none"

collect_ignore = ["tests/cuda", "tests/devices"]
"""Each of these gets its own pytest. The null GPU must be preloaded, and the stand-in
for a GPU cannot be removed from a process."""


class ByFile(LoadScopeScheduling):  # type: ignore[misc]
    def _split_scope(self, nodeid: str) -> str:
        return scheduling.group_of(nodeid)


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


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> ByFile:
    return ByFile(config, log)


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    costly = (item.nodeid for item in items if _runs_processes_for_long(item))
    durations = dict.fromkeys(costly, scheduling.PROCESSES_S) | read_durations()
    if part := config.getoption("part"):
        number, num_parts = _read_part(part)
        chosen = scheduling.split((item.nodeid for item in items), durations, num_parts)[number - 1]
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in chosen])
        items[:] = [item for item in items if item.nodeid in chosen]
    if hasattr(config, "workerinput"):
        by_id = {item.nodeid: item for item in items}
        groups = scheduling.longest_first(by_id, durations)
        items[:] = [by_id[test_id] for group in groups for test_id in group.test_ids]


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
        freeze_objects()


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Lets an empty part pass, since there may be more parts than files."""
    if session.config.getoption("part") and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK


def _runs_processes_for_long(item: pytest.Item) -> bool:
    marks = {mark.name for mark in item.iter_markers()}
    return "loopback" in marks and not marks.isdisjoint({"slow", "exhaustive"})


def _read_part(part: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", part)
    if not (match and 1 <= int(match[1]) <= int(match[2])):
        raise pytest.UsageError(f"expected a part such as 2/8, from 1/8 to 8/8, got {part}")
    return int(match[1]), int(match[2])
