"""Orders the tests for the workers, and splits them into parts, by their stored durations.

Markers alone decide which tests run. A duration that is missing or out of date only costs time.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

QUICK_S = 0.05
"""The mean time of the tests that are too quick to have a stored duration."""
PROCESSES_S = 30.0
"""The assumed time of a slow test with real processes, until its duration is stored."""


@dataclass(frozen=True, slots=True)
class Group:
    """The tests that one worker runs together, in the order of their file."""

    test_ids: list[str]
    expected_s: float


def group_of(test_id: str) -> str:
    """Returns the name of a test's group.

    The tests of a file share its fixtures. Those of the simulator share nothing.
    """
    file = test_id.partition("::")[0]
    return test_id if "/simulation/" in file else file


def longest_first(test_ids: Iterable[str], durations: Mapping[str, float]) -> list[Group]:
    """Returns the groups of the tests, so ordered that no worker begins a long one in the end."""
    by_name = defaultdict(list)
    for test_id in test_ids:
        by_name[group_of(test_id)].append(test_id)
    groups = [
        Group(members, sum(durations.get(test_id, QUICK_S) for test_id in members))
        for members in by_name.values()
    ]
    return sorted(groups, key=lambda group: group.expected_s, reverse=True)


def split(
    test_ids: Iterable[str], durations: Mapping[str, float], num_parts: int
) -> list[set[str]]:
    """Splits the tests into parts of about equal time, and keeps each group in one part."""
    parts: list[set[str]] = [set() for _ in range(num_parts)]
    totals_s = [0.0] * num_parts
    for group in longest_first(test_ids, durations):
        shortest = totals_s.index(min(totals_s))
        parts[shortest].update(group.test_ids)
        totals_s[shortest] += group.expected_s
    return parts
