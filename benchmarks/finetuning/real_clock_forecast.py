"""The part of `benchmarks.finetuning.real_clock` that sets the forecast beside the actual time."""

import json
import re
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from benchmarks.finetuning.banking import Question
from benchmarks.finetuning.real_clock_job import PHASES, Workload
from benchmarks.harness.reporting import table

JOBS = ("answers", "intents")
TRAIN_PROBLEMS = 160
TEST_PROBLEMS = 64
TINY_PROBLEMS = 8
_UNITS_S = {"s": 1, "min": 60, "h": 3600, "d": 86400}


def read_job(name: str, folder: Path, *, is_tiny: bool) -> Workload:
    """Returns one of `JOBS`."""
    if name == "intents":
        return Workload.read(folder, is_tiny=is_tiny)

    def problems(part: str, count: int) -> list[Question]:
        with (folder / f"gsm8k-{part}.jsonl").open() as file:
            rows = map(json.loads, islice(file, TINY_PROBLEMS if is_tiny else count))
            return [Question(row["question"], row["answer"]) for row in rows]

    train = problems("train", TRAIN_PROBLEMS)
    test = problems("test", TEST_PROBLEMS)
    return Workload(train, test, epochs=1, columns=("question", "answer"))


def printed_forecast(output: str, num_members: int) -> dict[str, int]:
    """Returns the seconds that `train --verbose` has forecast, rounded as its user reads them."""
    group = "alone" if num_members == 1 else f"with {num_members} such members"
    found = re.search(rf"about (.+) {group}: (.+) to start, (.+) to train, (.+) to finish", output)
    assert found, f"there is no forecast in:\n{output}"
    return dict(zip(("total_s", *PHASES), map(_seconds, found.groups()), strict=True))


def forecast_report(stored: Mapping[str, Any]) -> str:
    rows = [
        (
            name,
            f"{run['forecast']['total_s'] / run['total_s'] - 1:+.0%}",
            *(f"{run['forecast'][key]} / {run[key]:.0f}" for key in ("total_s", *PHASES)),
        )
        for name, run in sorted(stored.items())
    ]
    figures = table(("run", "error", "until the model is saved", *PHASES.values()), rows)
    return f"Each cell has the forecast and then the actual time, in seconds.\n\n{figures}"


def _seconds(text: str) -> int:
    return sum(int(count) * _UNITS_S[unit] for count, unit in re.findall(r"(\d+) (\w+)", text))
