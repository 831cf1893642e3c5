"""The speed-up of the cells in `adapter_cells`, and its table."""

import math
import statistics
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from benchmarks.convergence.adapter_cells import ADAPTER_CELLS, ALONE, AdapterCell
from benchmarks.harness.reporting import table


def worth(loss: float, ladder: Mapping[int, float]) -> float:
    """Beyond the ends of the ladder, its first or last step is continued."""
    steps = list(pairwise(sorted(ladder.items())))
    (k, above), (more, below) = next((s for s in steps if loss >= s[1][1]), steps[-1])
    return k * math.pow(more / k, (above - loss) / (above - below))


def speed_up(run: Mapping[str, Any], cell: AdapterCell, ladder: Mapping[int, float]) -> float:
    """Returns one machine's time to the run's loss, over the time to the run's final model."""
    return worth(run["loss"], ladder) / (cell.steps * float(run["time_share"]))


def alone_name(steps: int) -> str:
    return f"lora alone for {steps}"


def arm_name(cell: str, defaults: str) -> str:
    return f"{cell} with {defaults}"


def adapter_report(stored: Mapping[str, Any]) -> list[str]:
    """Returns the paragraphs on what is stored of these cells."""
    rungs = {steps: runs for steps in ALONE if (runs := stored.get(alone_name(steps)))}
    ladder = {steps: _mean(runs, "loss") for steps, runs in rungs.items()}
    if len(ladder) < 2:
        return []
    rows = [
        (name, arm.split()[-1], *_figures(stored[arm], cell, ladder))
        for name, cell in ADAPTER_CELLS.items()
        for arm in sorted(stored)
        if arm.startswith(arm_name(name, ""))
    ]
    alone = [
        (steps, f"{ladder[steps]:.3f}", len(runs), first["batch_size"], first["learning_rate"])
        for steps, runs in rungs.items()
        for first in [next(iter(runs.values()))]
    ]
    columns = ("cell", "defaults", "speed-up", "by seed", "forecast", "loss", "time", "merges")
    return [
        "Fine-tuning with LoRA at home:",
        table((*columns, "commit"), rows),
        "One tuned machine:",
        table(("time in steps", "loss", "seeds", "batch", "rate"), alone),
    ]


def _figures(runs: Mapping[str, Any], cell: AdapterCell, ladder: Mapping[int, float]) -> list[str]:
    gains = [speed_up(run, cell, ladder) for run in runs.values()]
    formats = {"loss": ".3f", "time_share": ".2f", "merges": ".0f"}
    return [
        f"**{statistics.mean(gains):.1f}**",
        ", ".join(f"{each:.2f}" for each in gains),
        str(next(iter(runs.values())).get("forecast") or ""),
        *(format(_mean(runs, key), how) for key, how in formats.items()),
        ", ".join(sorted({run["commit"] for run in runs.values()})),
    ]


def _mean(runs: Mapping[str, Any], key: str) -> float:
    return float(statistics.mean(run[key] for run in runs.values()))
