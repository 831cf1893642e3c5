"""The part of `benchmarks.finetuning.real_clock` that sets the forecast beside the actual time."""

import re
from collections.abc import Mapping
from typing import Any

from benchmarks.finetuning.real_clock_job import PHASES
from benchmarks.harness.reporting import table

_UNITS_S = {"s": 1, "min": 60, "h": 3600, "d": 86400}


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
        if "forecast" in run
    ]
    figures = table(("run", "error", "until the model is saved", *PHASES.values()), rows)
    return f"Each cell has the forecast and then the actual time, in seconds.\n\n{figures}"


def _seconds(text: str) -> int:
    return sum(int(count) * _UNITS_S[unit] for count, unit in re.findall(r"(\d+) (\w+)", text))
