"""The time from the command to the saved model, for one and two members and for `SFTTrainer`.

    python -m benchmarks.finetuning.real_clock FOLDER sft --seeds 0 --cores 0 &
    python -m benchmarks.finetuning.real_clock FOLDER members --seeds 0 --cores 1; wait
    python -m benchmarks.finetuning.real_clock FOLDER members --seeds 0 --cores 0 1
    python -m benchmarks.finetuning.real_clock FOLDER sft --seeds 0 --cores 0 1

Repeat these for the seeds 1 and 2, so that the arms are interleaved. SmolLM2-135M-Instruct does two
jobs, with the same adapter in all arms. transformers then scores the saved model on the test rows.

- `answers` is one epoch of 160 problems of GSM8K (OpenAI, MIT), with 64 test rows. FOLDER has
  gsm8k-train.jsonl and gsm8k-test.jsonl.
- `intents` is three epochs of every fourth row of the first ten categories of BANKING77 (PolyAI,
  CC BY 4.0), with 400 test rows. FOLDER has banking77-train.csv and banking77-test.csv.

A member is a real `train` or `join` with default settings, pinned to one core, in a network
namespace with an uplink of 20 Mbit/s and no added delay. That needs root. The time ends when
`train` exits, and includes its evaluations on a quarter of the test rows; the model is on disk
before that. Every machine has the base model in its cache beforehand, and the hub is not asked. The
report also sets the time that `train` forecasts beside the time that it takes.

`SFTTrainer` has a thread on each core that it is given. It has the faster of bf16 and float32, no
checkpointing and no evaluation. The part `tune` screens its attention and padding by the CPU time
of a few steps, and makes a run with seed 0 for each RATE:BATCH of `--try`.

The cores must be otherwise idle, but arms on different cores may run side by side. Each run is
stored as it ends, and is not repeated; delete its entry in the `.json` to repeat it.
"""

import argparse
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.finetuning.real_clock_forecast import forecast_report
from benchmarks.finetuning.real_clock_job import JOBS, SftArm, Workload, read_job
from benchmarks.finetuning.real_clock_members import UPLINK_MBIT, run_members
from benchmarks.finetuning.real_clock_score import score
from benchmarks.finetuning.real_clock_tuning import CHOSEN, tune, tuning_report
from benchmarks.finetuning.trl_setting import TrlSetting
from benchmarks.harness.finetuning.forecast import PHASES
from benchmarks.harness.network import lab
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from p2pdiloco.learn.mixed_precision import fastest_precision
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL

SEEDS = (0, 1, 2)
NUM_PARAMETERS = 135_000_000


def report(stored: Mapping[str, Any]) -> str:
    sections = []
    for job in sorted({run["job"] for run in stored.values()}):
        runs = [run for run in stored.values() if run["job"] == job]
        sections += [f"The job `{job}`:", _arms_table(runs)]
        settings = sorted({_setting_of(run) for run in runs if "setting" in run})
        sections += [f"`SFTTrainer` had {setting}." for setting in settings]
    return "\n\n".join([*sections, forecast_report(stored)])


def _arms_table(runs: Sequence[Mapping[str, Any]]) -> str:
    arms: dict[str, list[Mapping[str, Any]]] = {}
    for run in sorted(runs, key=lambda each: ("setting" not in each, each["arm"], each["seed"])):
        arms.setdefault(run["arm"], []).append(run)
    means_s = {arm: mean(run["total_s"] for run in own) for arm, own in arms.items()}
    baselines = [arm for arm, own in arms.items() if "setting" in own[0]]
    rows = [
        (
            arm,
            f"{means_s[arm]:.0f} s",
            *(f"{means_s[sft] / means_s[arm]:.2f}" for sft in baselines),
            f"{mean(run['loss'] for run in own):.3f}",
            f"{mean(map(_accuracy, own)):.1%}",
            *(f"{mean(run[key] for run in own):.0f} s" for key in PHASES),
            f"{1 - mean(run['training_s'] for run in own) / means_s[arm]:.0%}",
            f"{mean(run.get('saved_s', run['total_s']) for run in own):.0f} s",
            "; ".join(f"{r['seed']}: {r['total_s']:.0f} s, {r['loss']:.3f}" for r in own),
        )
        for arm, own in arms.items()
    ]
    speeds = (f"speed over {sft}" for sft in baselines)
    columns = ("arm", "mean time", *speeds, "loss", "exact answers", *PHASES.values())
    return table((*columns, "start and end", "model on disk", "time and loss by seed"), rows)


def _sft_on(num_cores: int) -> str:
    return f"SFTTrainer on {plural(num_cores, 'core')}"


def _setting_of(run: Mapping[str, Any]) -> str:
    return f"rate {run['rate']:g}, {TrlSetting(**run['setting'])}, {run['precision']}"


def _accuracy(run: Mapping[str, Any]) -> float:
    return float(run["right"] / run["tested"])


def _measure(options: argparse.Namespace, job: str, workload: Workload) -> None:
    """Makes and stores those runs of an arm that are not stored yet."""
    path = options.output / "real_clock"
    settings = workload.facts() | {"uplink_mbit": UPLINK_MBIT}
    num_cores = len(options.cores)
    arm = _sft_on(num_cores) if options.part == "sft" else plural(num_cores, "member")
    for seed in options.seeds:
        name = f"{job}, {arm}, seed {seed}"
        if name in read_json(path):
            continue
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
            work = Path(scratch)
            if options.part == "sft":
                sft = SftArm(_precision(), *CHOSEN[job])
                figures = sft.run(workload, seed, options.cores, work) | asdict(sft)
            else:
                figures = run_members(workload, seed, options.cores, work)
            figures |= machine() | score(work / "model", workload.test)
        stored = read_json(path) | {name: {"job": job, "arm": arm, "seed": seed} | figures}
        write(path, stored, report(stored), settings, name)


def _tune(options: argparse.Namespace, job: str, workload: Workload) -> None:
    path = options.output / "real_clock_tuning"
    for name, figures in tune(job, workload, _precision(), options.tried, read_json(path)):
        stored = read_json(path) | {name: figures}
        write(path, stored, tuning_report(stored), workload.facts(), name)


def _precision() -> str:
    return fastest_precision(NUM_PARAMETERS, "cpu", time.process_time)


def _rate_and_batch(text: str) -> tuple[float, int]:
    rate, _, batch_size = text.partition(":")
    return float(rate), int(batch_size)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("part", choices=("tune", "sft", "members"))
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=JOBS)
    parser.add_argument(
        "--cores", nargs="+", type=int, default=[0], help="one for each member or thread"
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument(
        "--try", dest="tried", nargs="+", type=_rate_and_batch, default=[], metavar="RATE:BATCH"
    )
    parser.add_argument("--tiny", action="store_true", help="try it with one epoch of a few rows")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    if options.tiny and options.output == RESULTS:
        parser.error("--tiny measures nothing, so it needs another place for --output")
    if options.part == "members" and (obstacle := lab.why_not()):
        parser.error(obstacle)
    return options


def main() -> None:
    options = _arguments()
    os.sched_setaffinity(0, options.cores)  # scoring must not disturb an arm on another core
    torch.set_num_threads(len(options.cores))
    quiet_libraries()
    for kind in (AutoTokenizer, AutoModelForCausalLM):
        kind.from_pretrained(CHAT_MODEL)  # fills the cache
    os.environ["HF_HUB_OFFLINE"] = "1"
    run_part = _tune if options.part == "tune" else _measure
    for job in options.jobs:
        run_part(options, job, read_job(job, options.folder, is_tiny=options.tiny))


if __name__ == "__main__":
    main()
