"""The speed-up of the cells in `adapter_cells`, and its table."""

import math
import statistics
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from benchmarks.convergence.adapter_cells import ADAPTER_CELLS, ALONE, ALONE_IN_PAIRS, Alone
from benchmarks.convergence.adapter_runs import forecast
from benchmarks.convergence.drawn_groups import drawn_cells, stored_groups
from benchmarks.harness.convergence.adapter_cell import BATCH_SIZE, AdapterCell
from benchmarks.harness.reporting import table


def worth(loss: float, ladder: Mapping[int, float]) -> float:
    """Beyond the ends of the ladder, its first or last step is continued."""
    steps = list(pairwise(sorted(ladder.items())))
    (k, above), (more, below) = next((s for s in steps if loss >= s[1][1]), steps[-1])
    return k * math.pow(more / k, (above - loss) / (above - below))


def speed_up(
    run: Mapping[str, Any], cell: AdapterCell, ladder: Mapping[int, float], batch_size: int = 1
) -> float:
    """Returns one machine's time to the run's loss, over the time to the run's final model."""
    alone = worth(run["loss"], ladder) * (1 + cell.overhead * BATCH_SIZE / batch_size)
    return alone / (cell.steps * (1 + cell.overhead) * float(run["time_share"]))


def speed_ups(stored: Mapping[str, Any], name: str, cell: AdapterCell) -> list[float]:
    """Returns that of each seed. With an overhead, the lone machine takes the faster batch."""
    ladders = {size: _ladder(stored, size) for size in ((1, 2) if cell.overhead else (1,))}
    return [
        min(speed_up(run, cell, ladder, size) for size, ladder in ladders.items())
        for run in stored[name].values()
    ]


def rungs_of(batch_size: int) -> dict[str, tuple[int, Alone]]:
    """Returns the time and settings of the lone machine's runs, by their names."""
    rungs, suffix = (ALONE, "") if batch_size == 1 else (ALONE_IN_PAIRS, " in pairs")
    return {f"lora alone for {steps}{suffix}": (steps, each) for steps, each in rungs.items()}


def _ladder(stored: Mapping[str, Any], batch_size: int) -> dict[int, float]:
    rungs = rungs_of(batch_size).items()
    return {steps: _mean(stored[name], "loss") for name, (steps, _) in rungs if name in stored}


def adapter_report(stored: Mapping[str, Any]) -> list[str]:
    """Returns the paragraphs on what is stored of these cells."""
    if len(_ladder(stored, 1)) < 2:
        return []
    cells = dict(ADAPTER_CELLS)
    for seed, index in stored_groups(stored):
        cells |= drawn_cells(seed, index)
    rows = [
        (name, len(cell.speeds), f"{cell.limit:.3g}", *_figures(stored, name, cell))
        for name, cell in cells.items()
        if name in stored
    ]
    alone = [
        (
            steps,
            f"{_mean(runs, 'loss'):.3f}",
            len(runs),
            first["batch_size"],
            first["learning_rate"],
        )
        for name, (steps, _) in (rungs_of(1) | rungs_of(2)).items()
        if (runs := stored.get(name))
        for first in [next(iter(runs.values()))]
    ]
    columns = ("cell", "members", "limit", "speed-up", "by seed", "forecast", "loss")
    return [
        "Fine-tuning with LoRA at home:",
        table((*columns, "time", "tokens merged", "merges", "their CPU time", "commit"), rows),
        "One tuned machine:",
        table(("time in steps", "loss", "seeds", "batch", "rate"), alone),
    ]


def _figures(stored: Mapping[str, Any], name: str, cell: AdapterCell) -> list[str]:
    runs, gains = stored[name], speed_ups(stored, name, cell)
    expected = forecast(cell)
    formats = {"loss": ".3f", "time_share": ".2f", "merged_share": ".1%", "merges": ".0f"}
    return [
        f"**{statistics.mean(gains):.2f}**",
        ", ".join(f"{each:.2f}" for each in gains),
        f"{expected:.2f}" if expected else "",
        *(format(_mean(runs, key), how) for key, how in formats.items()),
        "charged" if all(run.get("is_charged") for run in runs.values()) else "free",
        ", ".join(sorted({run["commit"] for run in runs.values()})),
    ]


def _mean(runs: Mapping[str, Any], key: str) -> float:
    return float(statistics.mean(run[key] for run in runs.values()))
