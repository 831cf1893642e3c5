"""What the processes of `timed_node` and `timed_worker` measure, as lines of JSON in one file."""

import json
import os
from pathlib import Path
from typing import Any

from benchmarks.rl.arms import Schedule

PATH = "BENCHMARK_JOURNAL"
"""The environment variable that passes the file on from a node to its worker."""
CACHED = "BENCHMARK_CACHED_TRAJECTORIES"
"""The one that passes on the size of the worker's cache."""
SCHEDULE = "BENCHMARK_SCHEDULE"
"""The one that passes on the number of arms and the first block, as in "2,0"."""

Entry = dict[str, Any]


def schedule() -> Schedule:
    return Schedule(*map(int, os.environ[SCHEDULE].split(",")))


def note(kind: str, step: int, **figures: float) -> None:
    entry = {"kind": kind, "step": step, "pid": os.getpid(), **figures}
    with Path(os.environ[PATH]).open("a") as file:
        file.write(f"{json.dumps(entry)}\n")


def entries(path: Path, kind: str, step: int) -> list[Entry]:
    """Returns the step's entries of this kind, without a line that is still being written."""
    *lines, _unfinished = path.read_text().split("\n")
    found = (json.loads(line) for line in lines if f'"{kind}"' in line)
    return [each for each in found if each["kind"] == kind and each["step"] == step]
