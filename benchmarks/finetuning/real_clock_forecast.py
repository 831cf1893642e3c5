"""The part of `benchmarks.finetuning.real_clock` that sets the forecast beside the actual time."""

from collections.abc import Mapping
from typing import Any

from benchmarks.harness.finetuning.forecast import PHASES
from benchmarks.harness.reporting import table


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
    figures = table(("run", "error", "in all", *PHASES.values()), rows)
    return f"Each cell has the forecast and then the actual time, in seconds.\n\n{figures}"
