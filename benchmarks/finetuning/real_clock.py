"""The time from the command to the saved model, for one and two members and for `SFTTrainer`.

    python -m benchmarks.finetuning.real_clock FOLDER tune --try 2e-3:8 2e-3:16
    python -m benchmarks.finetuning.real_clock FOLDER sft --cores 0
    python -m benchmarks.finetuning.real_clock FOLDER members --cores 1
    python -m benchmarks.finetuning.real_clock FOLDER members --cores 0 1
    python -m benchmarks.finetuning.real_clock FOLDER forecast --cores 0 1 --seeds 0

FOLDER has banking77-train.csv and banking77-test.csv of BANKING77 (PolyAI, CC BY 4.0).
SmolLM2-135M-Instruct makes three epochs of every fourth training row of the first ten categories,
with the same adapter in all arms. Afterwards, the saved model answers all 400 test rows of those.

A member is a real `train` or `join` with default settings, pinned to one core, in a network
namespace with an uplink of 20 Mbit/s and no added delay. That needs root. The time ends when
`train` exits, and includes its evaluations on a quarter of the test rows. Every machine has the
base model in its cache beforehand, and the hub is not asked.

`SFTTrainer` is pinned to one core too. It has the machine's fastest precision, no checkpointing and
no evaluation. `tune` screens its attention and padding by the CPU time of a few steps, and makes a
tuning run with seed 0 for each RATE:BATCH. `sft` takes the setting with the least CPU time among
those within a point of the best accuracy. So it is tuned on the test rows, which favours it.

`forecast` compares the time that `train` prints with the time that it takes, by phase. Its members
use loopback, so it needs no root, and the model is not scored. The job above is called `intents`.
The job `answers` is one epoch of 160 problems of GSM8K (OpenAI, MIT), with 16 more held out. It
needs gsm8k-train.jsonl and gsm8k-test.jsonl in FOLDER.

The cores must be otherwise idle, but arms on different cores may run side by side. Each run is
stored as it ends, and is not repeated; delete its entry in the `.json` to repeat it.
"""

import argparse
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from itertools import product
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks import lab
from benchmarks.finetuning.real_clock_forecast import JOBS, forecast_report, read_job
from benchmarks.finetuning.real_clock_job import PHASES, SftArm, Workload
from benchmarks.finetuning.real_clock_members import UPLINK_MBIT, run_members
from benchmarks.finetuning.real_clock_tuning import (
    SCREENING,
    chosen_run,
    screened_arm,
    tune,
    tuning_runs_in,
)
from benchmarks.finetuning.trl_setting import TrlSetting
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from p2pdiloco.learn.mixed_precision import fastest_precision
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.system.libraries import quiet_libraries

SEEDS = (0, 1, 2)
SFT = "SFTTrainer"
NUM_PARAMETERS = 135_000_000

Part = tuple[str, dict[str, Any]]


def report(stored: Mapping[str, Any]) -> str:
    sections = []
    if runs := [each for each in stored.values() if "arm" in each]:
        sections.append(_arms_table(runs))
    if settings := sorted({_setting_of(each) for each in runs if each["arm"] == SFT}):
        sections.append(f"`SFTTrainer` had {' or '.join(settings)}.")
    if tuning_runs := tuning_runs_in(stored):
        sections += ["The tuning of `SFTTrainer`, with seed 0:", _tuning_table(tuning_runs)]
    if screening := stored.get(SCREENING):
        costs = screening["ms_per_example"].items()
        sections.append(table(("screened setting", "ms per example, 3 layers"), costs))
    return "\n\n".join(sections)


def _arms_table(runs: Sequence[Mapping[str, Any]]) -> str:
    arms: dict[str, list[Mapping[str, Any]]] = {}
    for run in sorted(runs, key=lambda each: (each["arm"] != SFT, each["arm"], each["seed"])):
        arms.setdefault(run["arm"], []).append(run)
    means_s = {arm: mean(run["total_s"] for run in own) for arm, own in arms.items()}
    rows = [
        (
            arm,
            f"{means_s[arm]:.0f} s",
            f"{means_s[SFT] / means_s[arm]:.2f}" if SFT in arms else "",
            f"{mean(map(_accuracy, own)):.1%}",
            *(f"{mean(run[key] for run in own):.0f} s" for key in PHASES),
            "; ".join(f"{r['seed']}: {r['total_s']:.0f} s, {_accuracy(r):.1%}" for r in own),
        )
        for arm, own in arms.items()
    ]
    columns = ("arm", "mean time", "speed over SFTTrainer's", "accuracy")
    return table((*columns, *PHASES.values(), "by seed"), rows)


def _tuning_table(tuning_runs: Sequence[dict[str, Any]]) -> str:
    rows = [
        (
            _setting_of(each),
            f"{each['cpu_s']:.0f} s",
            f"{_accuracy(each):.2%}",
            "chosen" if each is chosen_run(tuning_runs) else "",
        )
        for each in tuning_runs
    ]
    return table(("setting", "CPU time", "accuracy", ""), rows)


def _setting_of(run: Mapping[str, Any]) -> str:
    return f"rate {run['rate']:g}, {TrlSetting(**run['setting'])}, {run['precision']}"


def _accuracy(run: Mapping[str, Any]) -> float:
    return float(run["right"] / run["tested"])


def _runs(
    options: argparse.Namespace, workload: Workload, sft: SftArm | None, stored: Mapping[str, Any]
) -> Iterator[Part]:
    """Yields the runs of `sft`, or else of the members, that are not stored yet."""
    arm = SFT if sft else plural(len(options.cores), "member")
    for seed in options.seeds:
        if (name := f"{arm}, seed {seed}") in stored:
            continue
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
            work = Path(scratch)
            if sft:
                figures = sft.run(workload, seed, options.cores[0], work) | asdict(sft)
            else:
                figures = run_members(workload, seed, options.cores, work)
            figures |= machine() | workload.score(work / "model")
        yield name, {"arm": arm, "seed": seed} | figures


def _parts(options: argparse.Namespace, workload: Workload, path: Path) -> Iterator[Part]:
    stored = read_json(path)
    if options.part == "members":
        if obstacle := lab.why_not():
            raise SystemExit(obstacle)
        return _runs(options, workload, None, stored)
    precision = fastest_precision(NUM_PARAMETERS, "cpu", time.process_time)
    if options.part == "tune":
        return tune(workload, precision, options.tried, stored, options.cores[0])
    return _runs(options, workload, _sft_arm(options, precision, stored), stored)


def _compare_forecasts(options: argparse.Namespace) -> None:
    """Makes and stores the runs of `forecast` that are not stored yet."""
    path = options.output / "real_clock_forecast"
    for job, seed in product(options.jobs, options.seeds):
        name = f"{job}, {plural(len(options.cores), 'member')}, seed {seed}"
        if name in read_json(path):
            continue
        workload = read_job(job, options.folder, is_tiny=options.tiny)
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
            figures = run_members(workload, seed, options.cores, Path(scratch), on_loopback=True)
        stored = read_json(path) | {name: figures | machine()}
        write(path, stored, forecast_report(stored), workload.facts(), name)


def _sft_arm(options: argparse.Namespace, precision: str, stored: Mapping[str, Any]) -> SftArm:
    if options.setting and SCREENING in stored:
        return screened_arm(stored[SCREENING], precision, *options.setting)
    tuning_runs = [each for each in tuning_runs_in(stored) if each["precision"] == precision]
    if not tuning_runs:
        raise SystemExit(f"no tuning run of SFTTrainer in {precision} is stored; run `tune` first")
    chosen = chosen_run(tuning_runs)
    return SftArm(precision, chosen["rate"], TrlSetting(**chosen["setting"]))


def _rate_and_batch(text: str) -> tuple[float, int]:
    rate, _, batch_size = text.partition(":")
    return float(rate), int(batch_size)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("part", choices=("tune", "sft", "members", "forecast"))
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=JOBS, help="for forecast")
    parser.add_argument("--cores", nargs="+", type=int, default=[0], help="one for each member")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument(
        "--try", dest="tried", nargs="+", type=_rate_and_batch, default=[], metavar="RATE:BATCH"
    )
    parser.add_argument(
        "--setting", type=_rate_and_batch, metavar="RATE:BATCH", help="for sft, if not tuned"
    )
    parser.add_argument("--tiny", action="store_true", help="try it with one epoch of a few rows")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    if options.tiny and options.output == RESULTS:
        parser.error("--tiny measures nothing, so it needs another place for --output")
    return options


def main() -> None:
    options = _arguments()
    os.sched_setaffinity(0, options.cores)  # scoring must not disturb an arm on another core
    torch.set_num_threads(len(options.cores))
    quiet_libraries()
    for kind in (AutoTokenizer, AutoModelForCausalLM):
        kind.from_pretrained(CHAT_MODEL)  # fills the cache
    os.environ["HF_HUB_OFFLINE"] = "1"
    if options.part == "forecast":
        _compare_forecasts(options)
        return
    workload = Workload.read(options.folder, is_tiny=options.tiny)
    path, settings = options.output / "real_clock", workload.facts() | {"uplink_mbit": UPLINK_MBIT}
    for name, figures in _parts(options, workload, path):
        stored = read_json(path) | {name: figures}
        write(path, stored, report(stored), settings, name)


if __name__ == "__main__":
    main()
