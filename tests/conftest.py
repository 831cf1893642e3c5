"""Shares the tests out among the workers of `make test`, and keeps them off the system's bus."""

import os

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling

# No node of a test asks the real logind to keep this machine awake.
os.environ["DBUS_SYSTEM_BUS_ADDRESS"] = f"unix:path={os.devnull}"

collect_ignore = ["devices"]
"""`test_devices.py` runs them in a child."""


class ByFile(LoadScopeScheduling):  # type: ignore[misc]
    """The tests of a file stay with one worker, in their order; simulated ones share nothing."""

    def _split_scope(self, nodeid: str) -> str:
        file, _, _ = nodeid.partition("::")
        return nodeid if "/simulation/" in file else file


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> ByFile:
    return ByFile(config, log)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Workers begin with what may take longest, so that none is left with it in the end."""
    if hasattr(config, "workerinput"):
        items.sort(key=_allowed_s, reverse=True)


def _allowed_s(item: pytest.Item) -> float:
    timeout = item.get_closest_marker("timeout")
    return float(timeout.args[0]) if timeout else 0.0
