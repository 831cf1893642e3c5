"""What each member gets from a run in which everybody keeps its own data.

    python -m benchmarks.convergence.own_data FOLDER [CELL ...] [--seeds 4 5 6 7 8]

FOLDER has banking77-train.csv, banking77-test.csv and gsm8k-train.jsonl. Honest members train an
adapter on a Llama of 0.17 M parameters in the virtual swarm, with the spec that `train --own-data`
drafts. Steps and payloads cost what those of SmolLM2-135M do, and merges take no processor time.
A run ends after three times the tokens of all files. The default learning rate is made for real
models and is too low for this one, so each cell has a twin CELL-tuned with three times that rate.

Each member is scored on test rows like its own. The *gap* is the largest excess of a member's loss
over its loss under the *pooled* model, which one machine trains on all files. Times are multiples
of what the summed throughput needs. Seeds 0 to 3 are for tuning. Stored runs are skipped.
"""

import argparse
import gc
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

import torch

from benchmarks.convergence.own_data_cells import CELLS
from benchmarks.convergence.own_data_job import OwnDataJob
from benchmarks.convergence.own_data_swarm import run_swarm
from benchmarks.harness import reporting

BASE = Path(tempfile.gettempdir()) / "p2pdiloco-own-data-base"
POOLED = "pooled"
SWARM = "swarm"
COLUMNS = ("cell", "arm", "seeds", "gap", "by seed", "right, %", "by member", "time", "flagged")

Runs = Mapping[str, Mapping[str, Any]]
"""The figures of one arm of a cell, by seed."""


def main() -> None:
    options = _parse()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    results = reporting.read_json(options.out)
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
        job = OwnDataJob(options.folder, BASE, Path(work))
        gc.freeze()
        for name, seed, arm in product(options.cells or CELLS, options.seeds, (POOLED, SWARM)):
            key = _key(name, arm)
            runs = results.setdefault(key, {})
            if str(seed) in runs:
                continue
            runs[str(seed)], settings = _measure(job, name, arm, seed)
            print(key, seed, runs[str(seed)], flush=True)
            reporting.write_json(options.out, results, settings, key)
    reporting.write_report(options.out, reporting.table(COLUMNS, _rows(results)))


def gap(run: Mapping[str, Any], pooled: Mapping[str, Any]) -> float:
    """Returns the largest excess of a member's loss over its loss under the pooled model."""
    return float(max(a - b for a, b in zip(run["loss"], pooled["loss"], strict=True)))


def _measure(
    job: OwnDataJob, name: str, arm: str, seed: int
) -> tuple[dict[str, Any], reporting.Settings]:
    cell = CELLS[name]
    settings = cell.settings(seed)
    if arm == POOLED:
        return job.pooled(cell.files, settings), {"files": cell.files, **settings}
    spec = job.spec(cell.files, settings)
    return run_swarm(job, cell, spec), {"cell": cell, "spec": spec}


def _key(name: str, arm: str) -> str:
    """Returns where an arm is stored. Cells with the same files and rate share pooled runs."""
    if arm == POOLED:
        wanted = CELLS[name].files, CELLS[name].learning_rate
        name = next(key for key, c in CELLS.items() if (c.files, c.learning_rate) == wanted)
    return f"{name}/{arm}"


def _rows(results: Mapping[str, Runs]) -> Iterator[Sequence[object]]:
    for name in CELLS:
        runs = results.get(_key(name, SWARM))
        if not runs:
            continue
        pooled = results[_key(name, POOLED)]
        yield name, POOLED, " ".join(pooled), "", "", *_accuracies(pooled), "", ""
        time = mean(run["time"] for run in runs.values())
        flagged = sum(len(run["flagged"]) for run in runs.values())
        yield name, SWARM, *_scores(runs, pooled), f"{time:.2f}", flagged
        kept = {seed: run["kept"] for seed, run in runs.items() if run["kept"]}
        if kept:
            yield name, "the kept model", *_scores(kept, pooled), "", ""


def _scores(runs: Runs, pooled: Runs) -> tuple[str, ...]:
    gaps = [gap(run, pooled[seed]) for seed, run in runs.items()]
    by_seed = " ".join(f"{each:.2f}" for each in gaps)
    return " ".join(runs), f"{mean(gaps):.2f}", by_seed, *_accuracies(runs)


def _accuracies(runs: Runs) -> tuple[str, str]:
    """Returns the mean accuracy, and that of each member."""
    members = [mean(each) for each in zip(*(run["right"] for run in runs.values()), strict=True)]
    return f"{mean(members):.1f}", " ".join(f"{each:.0f}" for each in members)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("cells", nargs="*", metavar="CELL", help=", ".join(CELLS))
    parser.add_argument("--seeds", type=int, nargs="+", default=[4, 5, 6, 7, 8])
    parser.add_argument("--out", type=Path, default=reporting.RESULTS / "own_data")
    options = parser.parse_args()
    for name in options.cells:
        if name not in CELLS:
            parser.error(f"there is no cell {name}; choose from {', '.join(CELLS)}")
    return options


if __name__ == "__main__":
    main()
