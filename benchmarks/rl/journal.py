"""What the processes of `timed_node` and `timed_worker` measure, as lines of JSON in one file."""

import json
import os
from pathlib import Path
from typing import Any

ARM, PATH = "BENCHMARK_ARM", "BENCHMARK_JOURNAL"
"""The environment variables that pass a node's arm and file on to its worker."""

Entry = dict[str, Any]


def note(kind: str, step: int, **figures: float) -> None:
    entry = {"kind": kind, "step": step, "pid": os.getpid(), **figures}
    with Path(os.environ[PATH]).open("a") as file:
        file.write(f"{json.dumps(entry)}\n")


def entries(path: Path, kind: str, steps: range) -> list[Entry]:
    found = map(json.loads, path.read_text().splitlines())
    return [each for each in found if each["kind"] == kind and each["step"] in steps]
