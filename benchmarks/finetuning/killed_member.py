"""What accuracy do four members lose if one of them is killed again and again?

    python -m benchmarks.finetuning.killed_member FOLDER [--arms killed] [--seeds 1 2]

FOLDER has the files of `benchmarks.convergence.own_data`. That benchmark's small Llama learns
twenty intents from 600 questions, and is tested on 800. Stored runs are skipped.

Arms. `unharmed` is four members that share their data, and `killed` is the same swarm, of which one
member fails (`killed_member_run.py`). `alone` is one member. All have the spec that `train` drafts,
and so end when the tokens of three epochs are merged. Work that a kill destroys does not count.

Metric. The final model is exported, and must give the exact label of each test question. No model
is chosen by its score. Arms are paired by seed, with Student's t interval of the differences.

A run with failures fails, after storing its figures, unless the member was killed repeatedly, lost
work, and had new work merged after each return.
"""

import argparse
import sys
import time
from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.convergence.own_data import BASE
from benchmarks.convergence.own_data_cells import EPOCHS, File
from benchmarks.convergence.own_data_rows import Rows, write_base
from benchmarks.finetuning import banking
from benchmarks.finetuning.killed_member_run import Conditions, SimulatedRun
from benchmarks.finetuning.real_clock_job import Workload
from benchmarks.finetuning.real_clock_members import HELD_OUT_STRIDE
from benchmarks.finetuning.real_clock_score import score
from benchmarks.harness.intervals import t_interval
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.run_draft import draft_run
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.system.libraries import quiet_libraries

ARMS = {
    "alone": Conditions(num_members=1),
    "killed": Conditions(num_members=4, has_kills=True),
    "unharmed": Conditions(num_members=4),
}
COMPARISONS = (("killed", "unharmed"), ("unharmed", "alone"), ("killed", "alone"))
KILLS_MIN = 2
SEEDS = tuple(range(1, 9))
FILE = File("mixed", 600)
"""With so many rows, a swarm merges each fragment at least 25 times. The number was chosen on
seed 0, by the merges and without a look at the scores."""

Figures = dict[str, Any]


def measure(
    workload: Workload, model: str, conditions: Conditions, seed: int, work: Path
) -> tuple[RunSpec, Figures]:
    """Trains and scores one model. Its files are made in `work`."""
    directory = work / "run"
    directory.mkdir()
    draft = _draft(workload, model, seed, work)
    spec = build_run(Inputs(with_defaults(draft), work), directory, is_kept=False).spec
    run = SimulatedRun(spec, directory, conditions)
    figures, anchors = run.play()
    exported = work / "model"
    exported.mkdir()
    run.task().export(anchors, exported)
    return spec, figures | score(exported, workload.test)


def flaws(run: Figures) -> list[str]:
    """Returns the reasons why a run with kills is no test of failures."""
    checks = {
        f"there were fewer than {KILLS_MIN} kills": len(run["kills"]) >= KILLS_MIN,
        "the kills cost no work": run["tokens_lost_to_kills"] > 0,
        "nothing was merged after a return": all(k["merged_after"] > 0 for k in run["kills"]),
        "the members ended with different models": run["have_one_model"],
    }
    return [flaw for flaw, holds in checks.items() if not holds]


def report(stored: Mapping[str, Figures]) -> str:
    runs = [run for _name, run in sorted(stored.items())]
    columns = ["arm", "seed", "accuracy", "loss", "tokens trained", "merged", "lost to kills"]
    columns += ["kills", "returns with merged work", "merges of each fragment", "simulated seconds"]
    comparisons = (_comparison(runs, arm, baseline) for arm, baseline in COMPARISONS)
    return "\n\n".join([table(columns, map(_row, runs)), *filter(None, comparisons)])


def _row(run: Figures) -> list[object]:
    scores = [f"{_percent(run):.2f} %", run["loss"]]
    tokens = [run["tokens_trained"], run["tokens_merged"], run["tokens_lost_to_kills"]]
    kills = [len(run["kills"]), sum(kill["merged_after"] > 0 for kill in run["kills"])]
    return [run["arm"], run["seed"], *scores, *tokens, *kills, run["merges"], run["simulated_s"]]


def _comparison(runs: Sequence[Figures], arm: str, baseline: str) -> str:
    """Compares two arms on the seeds that both have. An interval needs two of those."""
    of_arm = {run["seed"]: _percent(run) for run in runs if run["arm"] == arm}
    of_baseline = {run["seed"]: _percent(run) for run in runs if run["arm"] == baseline}
    seeds = sorted(of_arm.keys() & of_baseline.keys())
    if len(seeds) < 2:
        return ""
    differences = [of_arm[seed] - of_baseline[seed] for seed in seeds]
    mean, low, high = t_interval(differences)
    by_seed = ", ".join(f"{each:+.2f}" for each in differences)
    return (
        f"`{arm}` has {fmean(of_arm[seed] for seed in seeds):.2f} %, and `{baseline}`"
        f" {fmean(of_baseline[seed] for seed in seeds):.2f} %. The difference is"
        f" **{mean:+.2f} points**, with a 95 % interval of {low:+.2f} to {high:+.2f}."
        f" By seed it is {by_seed}."
    )


def _percent(run: Figures) -> float:
    return float(100 * run["right"] / run["tested"])


def _draft(workload: Workload, model: str, seed: int, work: Path) -> RunSpec:
    data = work / "job.csv"
    held_out = work / "held-out.csv"
    banking.write_questions(data, workload.train)
    banking.write_questions(held_out, workload.test[::HELD_OUT_STRIDE])
    options = DraftOptions(
        model=model,
        adapter="lora",
        data=(str(data),),
        eval_data=(str(held_out),),
        epochs=workload.epochs,
        settings={"seed": seed},
    )
    draft, _notes = draft_run(options, work / "job.toml", must_settle=True)
    return draft


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    return parser.parse_args()


def main() -> None:
    options = _arguments()
    quiet_libraries()
    torch.set_num_threads(1)
    rows = Rows(options.folder)
    if not (BASE / "model.safetensors").exists():
        write_base(rows.of_base, BASE)
    train = [banking.Question(*row) for row in rows.to_train(FILE)]
    test = [banking.Question(*row) for row in rows.to_test(FILE)]
    workload = Workload(train, test, EPOCHS)
    path = options.output / "killed_member"
    for seed, arm in product(options.seeds, options.arms):
        name = f"{arm}, seed {seed}"
        if name in read_json(path):
            continue
        conditions = ARMS[arm]
        started = time.process_time()
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
            spec, run = measure(workload, str(BASE), conditions, seed, Path(work))
        run |= {"arm": arm, "seed": seed, "cpu_s": round(time.process_time() - started)}
        stored = read_json(path) | {name: run}
        write(path, stored, report(stored), {"spec": spec, "conditions": conditions}, name)
        if conditions.has_kills and flaws(run):
            sys.exit(f"{name}: {'; '.join(flaws(run))}")


if __name__ == "__main__":
    main()
