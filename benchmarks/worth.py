"""How many machines is a swarm worth, with default settings, on links as scarce as a GPU's at home?

A swarm is worth k machines if tuned data parallel on k, with a free network, reaches its held-out
loss in the same time. Worth is interpolated between the rungs of that ladder, linearly in log k. A
swarm that takes longer than the ladder's time is divided by the excess.

The swarm is simulated: the daemon's own code on a virtual clock (`harness/virtual_swarm.py`), with
enforced uplinks and a bootstrap peer. At `end.tokens`, a member's final model is evaluated.
Settings are tuned on seed 0. Seeds 1 to 3 are reported, and seed 1 alone from 16 members on.

    python -m benchmarks.worth 4-at-250 gossip     these cells and their ladder
    python -m benchmarks.worth 4-at-250 --try inner.batch_size=8        seed 0, not stored
    python -m benchmarks.worth --try-rung text 4 8 1.5                  the same for a rung

The cells `lora-...` fine-tune (`benchmarks.convergence.adapter_cells`), and need GSM8K's training
set as JSON lines. Their figure is the speed-up: the time in which one tuned machine reaches the
swarm's loss, interpolated in the same way, over the time until a member has the final model.

    python -m benchmarks.worth lora-4-at-20 --gsm8k train.jsonl --output /tmp/trial
    python -m benchmarks.worth --gsm8k train.jsonl --try-rung lora 600 4 1.5

Merges take the processor time of `p2pdiloco.planning.cpu_budget`, at the size that the links carry.
`lora-free` is `lora-charged` without that time.

`--drawn` runs random groups of 3 to 16 members (`benchmarks.convergence.drawn_groups`), each beside
its faster half. Without a number, these are the ten groups that are reported.

    python -m benchmarks.worth --gsm8k train.jsonl --drawn
    python -m benchmarks.worth --gsm8k train.jsonl --drawn 5 --seeds 7
"""

import argparse
import fcntl
import gc
import json
import statistics
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks.convergence import worth_runs
from benchmarks.convergence.adapter_cells import ADAPTER_CELLS, LEARNING_RATE, Alone
from benchmarks.convergence.adapter_report import adapter_report, rungs_of, worth
from benchmarks.convergence.adapter_runs import CACHE, AdapterJob
from benchmarks.convergence.drawn_groups import REPORTED_GROUPS, drawn_cells
from benchmarks.convergence.worth_cells import CELLS, JOBS, TUNING_SEED, Rung
from benchmarks.harness.reporting import RESULTS, Settings, commit, read_json, table, write_json

SEEDS = (1, 2, 3)
ONE_SEED_FROM = 16
GC_THRESHOLD = 50_000
"""Nodes allocate much, and each full collection would go through all objects of torch."""


def ladder_of(stored: Mapping[str, Any], job: str) -> dict[int, float]:
    """The mean loss of each rung that has been measured."""
    rungs = {k: stored.get(f"{job} on {k}") for k in JOBS[job].ladder}
    return {
        k: statistics.mean(r["loss"] for r in runs.values()) for k, runs in rungs.items() if runs
    }


def worth_of(run: Mapping[str, Any], ladder: Mapping[int, float]) -> float:
    return worth(run["loss"], ladder) / max(1.0, float(run["time_share"]))


def report(stored: Mapping[str, Any]) -> str:
    rungs, rows = [], []
    for job in JOBS:
        for k, loss in ladder_of(stored, job).items():
            runs = stored[f"{job} on {k}"]
            rungs.append(
                (job, k, f"{loss:.3f}", len(runs), *next(iter(runs.values()))["rung"].values())
            )
    for name, cell in CELLS.items():
        runs, ladder = list(stored.get(name, {}).values()), ladder_of(stored, cell.job)
        if runs and len(ladder) > 1:
            rows.append((name, *_figures(runs, ladder)))
    columns = ("cell", "worth", "by seed", "loss", "time", "uplink used", "tokens merged")
    return "\n\n".join(
        [
            "# Worth\n\nMade by `python -m benchmarks.worth`, whose docstring has the method.",
            "All times and links are simulated.",
            table((*columns, "merges", "commit"), rows),
            "Tuned data parallel:",
            table(("job", "machines", "loss", "seeds", "batch of each", "factor on rates"), rungs),
            *adapter_report(stored),
        ]
    )


def _figures(runs: Sequence[Mapping[str, Any]], ladder: Mapping[int, float]) -> list[str]:
    worths = [worth_of(run, ladder) for run in runs]
    formats = {"loss": ".3f", "time_share": ".2f", "link_share": ".0%", "merged_share": ".0%"}
    return [
        f"**{statistics.mean(worths):.1f}**",
        ", ".join(f"{each:.2f}" for each in worths),
        *(
            format(statistics.mean(run[key] for run in runs), how)
            for key, how in (formats | {"merges": ".0f"}).items()
        ),
        ", ".join(sorted({run["commit"] for run in runs})),
    ]


def _measure(
    output: Path, name: str, seed: int, run: Callable[[], Any], settings: Settings
) -> None:
    """Skips what is stored. Several processes may fill one file."""
    if str(seed) in read_json(output).get(name, {}):
        return
    result = {"commit": commit()} | run()
    print(name, seed, result, flush=True)
    with Path(__file__).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        stored = read_json(output)
        stored.setdefault(name, {})[str(seed)] = result
        write_json(output, stored, settings, f"{name}, seed {seed}")
        _write_report(output)


def _write_report(output: Path) -> None:
    output.with_suffix(".md").write_text(report(read_json(output)) + "\n")


def _seeds(num_machines: int, wanted: Sequence[int]) -> Sequence[int]:
    return wanted[:1] if num_machines >= ONE_SEED_FROM else wanted


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.worth",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    known = [*CELLS, *ADAPTER_CELLS]
    parser.add_argument("cells", nargs="*", metavar="CELL", help=", ".join(known))
    parser.add_argument("--gsm8k", type=Path, metavar="FILE", help="for the cells lora-...")
    parser.add_argument("--cache", type=Path, default=CACHE, help="keeps their pretrained model")
    parser.add_argument("--compile", action="store_true", help="their steps, with a C++ compiler")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--drawn", nargs="?", const=0, type=int, help="groups for each seed")
    parser.add_argument("--only", choices=("ladder", "swarm"))
    parser.add_argument("--report", action="store_true", help="only write what is stored")
    parser.add_argument("--try", dest="settings", nargs="*", metavar="TABLE.KEY=JSON")
    parser.add_argument("--try-rung", nargs=4, metavar=("JOB", "MACHINES", "BATCH", "FACTOR"))
    parser.add_argument("--output", type=Path, default=RESULTS / "worth")
    arguments = parser.parse_args()
    if unknown := set(arguments.cells) - set(known):
        parser.error(f"there is no cell {min(unknown)}; choose from {', '.join(known)}")
    adapts = ADAPTER_CELLS.keys() & arguments.cells or "lora" in (arguments.try_rung or ())
    needs_data = adapts or arguments.gsm8k or arguments.drawn is not None
    if needs_data and not (arguments.gsm8k and arguments.gsm8k.is_file()):
        parser.error("the cells lora-... need --gsm8k FILE, with GSM8K's training set")
    arguments.cells = arguments.cells or (known if arguments.gsm8k else list(CELLS))
    return arguments


def _tried(arguments: argparse.Namespace) -> dict[str, Any]:
    pairs = (each.split("=", 1) for each in arguments.settings)
    return {key: json.loads(value) for key, value in pairs}


def _measure_adapters(arguments: argparse.Namespace, job: AdapterJob, name: str) -> None:
    cell, output = ADAPTER_CELLS[name], arguments.output
    steps = cell.steps * cell.limit
    if arguments.settings is not None:
        spec = job.spec(steps, TUNING_SEED, cell.settings | _tried(arguments))
        print(name, _tried(arguments), job.swarm(cell, spec), flush=True)
        return
    rungs = rungs_of(1) | (rungs_of(2) if cell.overhead else {})
    for seed in arguments.seeds:
        for rung, (length, alone) in rungs.items() if arguments.only != "swarm" else ():
            run = partial(job.alone, length, alone, seed)
            _measure(output, rung, seed, run, {"alone": alone})
        if arguments.only != "ladder":
            spec = job.spec(steps, seed, cell.settings)
            run = partial(job.swarm, cell, spec)
            _measure(output, name, seed, run, {"spec": spec, "cell": cell})


def _measure_drawn(arguments: argparse.Namespace, job: AdapterJob, seed: int) -> None:
    for index in range(arguments.drawn or REPORTED_GROUPS.get(seed, 1)):
        for name, cell in drawn_cells(seed, index).items():
            spec = job.spec(cell.steps * cell.limit, seed, {})
            run = partial(job.swarm, cell, spec)
            used = {"spec": spec, "cell": cell}
            _measure(arguments.output, name, seed, run, used)


def main() -> None:
    arguments = _arguments()
    torch.set_num_threads(1)
    gc.set_threshold(GC_THRESHOLD)
    if arguments.report:
        _write_report(arguments.output)
        return
    adapters = AdapterJob(arguments.gsm8k, arguments.cache, compiles=arguments.compile)
    if arguments.try_rung:
        name, k, batch, factor = arguments.try_rung
        if name == "lora":
            alone = Alone(int(batch), float(factor) * LEARNING_RATE)
            print(name, k, adapters.alone(int(k), alone, TUNING_SEED))
            return
        rung = Rung(int(batch), float(factor))
        print(name, k, worth_runs.data_parallel(JOBS[name], int(k), rung, TUNING_SEED))
        return
    if arguments.drawn is not None:
        for seed in arguments.seeds:
            _measure_drawn(arguments, adapters, seed)
        return
    _measure_cells(arguments, adapters)


def _measure_cells(arguments: argparse.Namespace, adapters: AdapterJob) -> None:
    for name in arguments.cells:
        if name in ADAPTER_CELLS:
            _measure_adapters(arguments, adapters, name)
            continue
        cell, job = CELLS[name], JOBS[CELLS[name].job]
        if arguments.settings is not None:
            settings = _tried(arguments)
            print(name, settings, worth_runs.swarm(cell, TUNING_SEED, settings), flush=True)
            continue
        for k, rung in job.ladder.items() if arguments.only != "swarm" else ():
            for seed in _seeds(k, arguments.seeds) if k <= len(cell.speeds) else ():
                run = partial(worth_runs.data_parallel, job, k, rung, seed)
                used = {"spec": worth_runs.rung_spec(job, k, rung, seed), "tokens": job.tokens}
                _measure(arguments.output, f"{cell.job} on {k}", seed, run, used)
        for seed in _seeds(len(cell.speeds), arguments.seeds) if arguments.only != "ladder" else ():
            used = {"spec": worth_runs.swarm_spec(cell, seed, {}), "cell": cell}
            _measure(arguments.output, name, seed, partial(worth_runs.swarm, cell, seed, {}), used)


if __name__ == "__main__":
    main()
