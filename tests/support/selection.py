"""Decides which tests run, and in which order, from their stored durations.

`make test` always runs the quick tests, new tests, those marked `essential`, and the quickest test
of each file. Each of the others belongs to a pool, from which the commit draws as many as fit into
the pool's time. A test that is marked `exhaustive` is in no pool, unless it is a further seed of
the simulator or is marked `train_command`.
"""

import enum
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from hashlib import sha256
from pathlib import PurePath

from durations import ROOT


class Pool(enum.Enum):
    TRAIN = "train"
    SEEDS = "seeds"
    DEVICES = "devices"
    OTHERS = "others"


class Distance(enum.IntEnum):
    """How far a test file is from a changed module. The nearest are drawn first."""

    SAME_NAME = 0
    SAME_FOLDER = 1
    ELSEWHERE = 2


BUDGETS_S = {Pool.TRAIN: 80.0, Pool.SEEDS: 30.0, Pool.DEVICES: 50.0, Pool.OTHERS: 110.0}
"""The time for each pool. `.ci/run` should take at most 15 minutes on two cores."""

QUICKEST_OF_FILE_MAX_S = 6.0
"""The quickest test of a file always runs, unless even that one takes longer than this."""

RECENT_COMMITS = 10
"""The tests of the files that so many commits have changed are drawn first."""

NEAR_CHANGES_SHARE = 0.75
"""Those tests come first for this share of a pool's time. Whole folders of them could fill it, and
the integration tests, which mirror no folder, would then never be drawn."""

SOURCE_OF_TESTS = {
    "tests/library": "p2pdiloco",
    "tests/daemon": "daemon/p2pdiloco_daemon",
    "tests/bootstrap": "bootstrap/p2pdiloco_bootstrap",
    "tests/benchmarks": "benchmarks",
}
"""The folders of tests that mirror the source."""

QUICK_S = 0.08
EXHAUSTIVE_S = 2.0
EXHAUSTIVE_WITH_PROCESSES_S = 45.0
"""These are the estimates for tests without a stored duration."""

DRAWN = "drawn"
"""This word begins each line in which a run reports a test that it drew."""


@dataclass(frozen=True, slots=True)
class Case:
    """A test function with one choice of its parameters."""

    id: str
    markers: frozenset[str] = frozenset()
    stored_s: float | None = None

    @property
    def file(self) -> str:
        return self.id.partition("::")[0]

    @property
    def function(self) -> str:
        return self.id.partition("[")[0]

    @property
    def expected_s(self) -> float:
        if self.stored_s is not None:
            return self.stored_s
        if "exhaustive" not in self.markers:
            return QUICK_S
        return EXHAUSTIVE_WITH_PROCESSES_S if "loopback" in self.markers else EXHAUSTIVE_S


def always_run(cases: Sequence[Case]) -> set[Case]:
    """Returns the tests that `make test` runs on every commit."""
    regular = [case for case in cases if "exhaustive" not in case.markers]
    chosen = {case for case in regular if case.stored_s is None or "essential" in case.markers}
    covered_files = {case.file for case in chosen}
    for case in sorted(regular, key=lambda each: each.expected_s):
        if case.file not in covered_files and case.expected_s <= QUICKEST_OF_FILE_MAX_S:
            chosen.add(case)
            covered_files.add(case.file)
    return chosen


def draw(cases: Sequence[Case], commit: str, changed_files: Iterable[str]) -> dict[Case, Pool]:
    """Returns the tests that this commit runs besides those of `always_run`, with their pools."""
    always = always_run(cases)
    candidates = [case for case in cases if case not in always]
    distances = _distances({case.file for case in cases}, changed_files)
    shuffled = _in_drawing_order(candidates, commit)
    near = [case for case in shuffled if distances[case.file] is not Distance.ELSEWHERE]
    near.sort(key=lambda case: distances[case.file])
    spent_s = dict.fromkeys(Pool, 0.0)
    drawn: dict[Case, Pool] = {}
    for ordered, share in ((near, NEAR_CHANGES_SHARE), (shuffled, 1.0)):
        for case in ordered:
            pool = _pool_of(case)
            if pool is None or case in drawn:
                continue
            if spent_s[pool] + case.expected_s <= share * BUDGETS_S[pool]:
                spent_s[pool] += case.expected_s
                drawn[case] = pool
    return drawn


def recently_changed_files(commit: str) -> list[str]:
    """Returns the modules that the commit and those before it changed, or none if git lacks it."""
    options = [f"--max-count={RECENT_COMMITS}", "--name-only", "--format=", "--end-of-options"]
    try:
        log = subprocess.check_output(
            ["git", "log", *options, commit, "--"], cwd=ROOT, text=True, stderr=subprocess.DEVNULL
        )
    except (FileNotFoundError, subprocess.CalledProcessError):
        return []
    return [line for line in log.splitlines() if line.endswith(".py")]


def group_of(test_id: str) -> str:
    """Returns the name of the tests that one worker runs together, in the order of their file.

    The tests of a file share its fixtures. Those of the simulator share nothing.
    """
    file = test_id.partition("::")[0]
    return test_id if "/simulation/" in file else file


def longest_first(cases: Iterable[Case]) -> list[list[Case]]:
    """Returns the groups of the tests, so ordered that no worker begins a long one in the end."""
    groups = defaultdict(list)
    for case in cases:
        groups[group_of(case.id)].append(case)
    return sorted(groups.values(), key=_total_s, reverse=True)


def split(cases: Iterable[Case], num_parts: int) -> list[list[Case]]:
    """Splits the tests into parts of about equal time, and keeps each group in one part."""
    parts: list[list[Case]] = [[] for _ in range(num_parts)]
    totals_s = [0.0] * num_parts
    for group in longest_first(cases):
        shortest = totals_s.index(min(totals_s))
        parts[shortest] += group
        totals_s[shortest] += _total_s(group)
    return parts


def _pool_of(case: Case) -> Pool | None:
    if "train_command" in case.markers:
        return Pool.TRAIN
    if "exhaustive" not in case.markers:
        return Pool.DEVICES if case.file.startswith("tests/devices/") else Pool.OTHERS
    # Only the simulator's seeds give the same history on every machine.
    if "further_seed" in case.markers and "/simulation/" in case.file:
        return None if "slow" in case.markers else Pool.SEEDS
    return None


def _distances(test_files: Set[str], changed_files: Iterable[str]) -> dict[str, Distance]:
    """Returns each test file's distance from the nearest change."""
    test_folders = {PurePath(file).parent for file in test_files}
    changed = list(changed_files)
    subjects = {_subject(file) for file in changed}
    folders = {_folder_of_tests(PurePath(file), test_folders) for file in changed}

    def distance(file: str) -> Distance:
        if _subject(file) in subjects:
            return Distance.SAME_NAME
        return Distance.SAME_FOLDER if PurePath(file).parent in folders else Distance.ELSEWHERE

    return {file: distance(file) for file in test_files}


def _folder_of_tests(module: PurePath, test_folders: Set[PurePath]) -> PurePath | None:
    """Returns the folder of tests that mirrors a module's folder, or else the nearest above it."""
    for tests, source in SOURCE_OF_TESTS.items():
        if module.is_relative_to(source):
            mirrored = tests / module.relative_to(source)
            return next((folder for folder in mirrored.parents if folder in test_folders), None)
    return None


def _in_drawing_order(cases: Iterable[Case], commit: str) -> list[Case]:
    """Shuffles the tests. Each function's first case comes before any function's second, so that
    the time is spent on different promises."""
    shuffled = sorted(cases, key=lambda case: sha256(f"{commit} {case.id}".encode()).digest())
    num_seen: Counter[tuple[Pool | None, str]] = Counter()
    ranks = {}
    for case in shuffled:
        siblings = (_pool_of(case), case.function)
        ranks[case] = num_seen[siblings]
        num_seen[siblings] += 1
    return sorted(shuffled, key=ranks.__getitem__)


def _subject(file: str) -> str:
    """Returns the name that a module and its tests share: `codec` for `test_codec.py`."""
    return PurePath(file).stem.removeprefix("test_")


def _total_s(cases: Iterable[Case]) -> float:
    return sum(case.expected_s for case in cases)
