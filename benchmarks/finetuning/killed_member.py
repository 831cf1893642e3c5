"""Do four members, one of which is killed again and again, learn a task as well as one machine?

    python -m benchmarks.finetuning.killed_member FOLDER [--arms alone killed] [--seeds 0 1 2]

FOLDER has BANKING77, as for `real_clock`, whose job `intents` this is: SmolLM2-135M-Instruct learns
ten intents from 340 questions, with LoRA. Stored runs are skipped.

Arms. `alone` is one member, and `killed` four, of which one fails (`killed_member_run.py`).
`unharmed` is four without failures, and runs on request. All have the spec that `train` drafts,
and so end when the tokens of three epochs are merged. Work that a kill destroys does not count.

Metric. The final model is exported, and must give the exact label of 400 test questions. No model
is chosen by its score. The goal is a mean accuracy within 1.5 points of `alone`, over three seeds.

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

from benchmarks.finetuning import banking
from benchmarks.finetuning.killed_member_run import Conditions, SimulatedRun
from benchmarks.finetuning.real_clock_job import Workload
from benchmarks.finetuning.real_clock_members import HELD_OUT_STRIDE
from benchmarks.finetuning.real_clock_score import score
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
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
KILLS_MIN = 2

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
    columns += ["kills", "returns with merged work", "simulated seconds"]
    comparisons = (_comparison(runs, arm) for arm in ARMS if arm != "alone")
    return "\n\n".join([table(columns, map(_row, runs)), *filter(None, comparisons)])


def _row(run: Figures) -> list[object]:
    scores = [f"{_percent(run):.2f} %", run["loss"]]
    tokens = [run["tokens_trained"], run["tokens_merged"], run["tokens_lost_to_kills"]]
    kills = [len(run["kills"]), sum(kill["merged_after"] > 0 for kill in run["kills"])]
    return [run["arm"], run["seed"], *scores, *tokens, *kills, run["simulated_s"]]


def _comparison(runs: Sequence[Figures], arm: str) -> str:
    """Compares an arm with one machine, on the seeds that both have."""
    alone = {run["seed"]: _percent(run) for run in runs if run["arm"] == "alone"}
    swarm = {run["seed"]: _percent(run) for run in runs if run["arm"] == arm}
    seeds = sorted(alone.keys() & swarm.keys())
    if not seeds:
        return ""
    differences = [swarm[seed] - alone[seed] for seed in seeds]
    by_seed = ", ".join(f"{each:+.2f}" for each in differences)
    return (
        f"`{arm}` has {fmean(swarm[seed] for seed in seeds):.1f} %, and `alone`"
        f" {fmean(alone[seed] for seed in seeds):.1f} %. The difference is"
        f" **{fmean(differences):+.1f} points**, and by seed {by_seed}."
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
    draft, _notes = draft_run(options, work / "job.toml", must_settle_columns=True)
    return draft


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=["alone", "killed"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    return parser.parse_args()


def main() -> None:
    options = _arguments()
    quiet_libraries()
    torch.set_num_threads(1)
    workload = Workload.read(options.folder, is_tiny=False)
    path = options.output / "killed_member"
    for seed, arm in product(options.seeds, options.arms):
        name = f"{arm}, seed {seed}"
        if name in read_json(path):
            continue
        started = time.process_time()
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
            spec, run = measure(workload, options.model, ARMS[arm], seed, Path(work))
        run |= {"arm": arm, "seed": seed, "cpu_s": round(time.process_time() - started)}
        stored = read_json(path) | {name: run}
        write(path, stored, report(stored), {"spec": spec, "conditions": ARMS[arm]}, name)
        if ARMS[arm].has_kills and flaws(run):
            sys.exit(f"{name}: {'; '.join(flaws(run))}")


if __name__ == "__main__":
    main()
