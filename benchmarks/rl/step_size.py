"""Does a larger RL step need more samples to reach the same reward?

    python -m benchmarks.rl.step_size FOLDER GROWTH ... [--seed 1] [--rate 1]

The run is that of `p2pdiloco demo --task agent`, and FOLDER keeps its warm start. Two learners take
turns in one process, and send all values. A step has GROWTH times the run's prompts, in GROWTH
times its minibatches, so an update keeps its size. `--rate` multiplies the learning rate.

Every arm is evaluated after the same numbers of samples, those at which a fourfold step ends, on
the same held-out tasks with the same noise, beginning with the second such step. A run stops at the
first evaluation that reaches the reward. Its figure is interpolated linearly between that
evaluation and the one before.
"""

import argparse
from pathlib import Path
from typing import Any

import torch

from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.rl.orders_bench import Bench
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.rl.rules import rl_of

OUTPUT = RESULTS / "rl_step_size"
REWARD = 0.8
NUM_TASKS = 96
EVALUATION_SAMPLES = 192
SAMPLES_MAX = 6 * EVALUATION_SAMPLES

type Result = dict[str, Any]


def grown(spec: RunSpec, growth: int, rate: float) -> RunSpec:
    rl, sync, inner = rl_of(spec), spec.sync, spec.inner
    tables = {
        "rl": rl.model_copy(update={"num_groups": growth * rl.num_groups}),
        "sync": sync.model_copy(update={"inner_steps": growth * sync.inner_steps}),
        "inner": inner.model_copy(update={"learning_rate": rate * inner.learning_rate}),
    }
    return spec.model_copy(update=tables)


def measure(bench: Bench, spec: RunSpec) -> Result:
    run = bench.lockstep(spec)
    unseen: list[float] = []
    num_steps = EVALUATION_SAMPLES // (rl_of(spec).num_groups * rl_of(spec).group_size)
    run.train(num_steps)
    for samples in range(2 * EVALUATION_SAMPLES, SAMPLES_MAX + 1, EVALUATION_SAMPLES):
        run.train(num_steps)
        unseen.append(bench.unseen(run.model(), NUM_TASKS))
        print(f"{samples} samples: {unseen[-1]:.3f}", flush=True)
        if unseen[-1] >= REWARD:
            break
    return {"unseen": unseen, "rewards": run.rewards}


def samples_to_reward(unseen: list[float]) -> float | None:
    """Returns None if the run has not crossed the reward between two evaluations."""
    if len(unseen) < 2 or unseen[-1] < REWARD:
        return None
    before, after = unseen[-2:]
    return EVALUATION_SAMPLES * (len(unseen) + 1 - (after - REWARD) / (after - before))


def report(results: dict[str, Result]) -> str:
    rows = []
    for name, each in sorted(results.items()):
        samples = samples_to_reward(each["unseen"])
        curve = " ".join(f"{reward:.2f}" for reward in each["unseen"])
        rows.append([name, "not reached" if samples is None else f"{samples:.0f}", curve])
    curve = f"held-out reward every {EVALUATION_SAMPLES} samples, from {2 * EVALUATION_SAMPLES}"
    columns = ("run", f"samples to a reward of {REWARD}", curve)
    return f"# Samples that a larger RL step needs\n\n{table(columns, rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("growths", nargs="+", type=int, choices=(1, 2, 4), metavar="GROWTH")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rate", type=float, default=1.0)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    torch.set_num_threads(1)
    bench = Bench(given.folder, given.seed)
    for growth in given.growths:
        spec = grown(bench.spec, growth, given.rate)
        part = f"step x{growth}, rate x{given.rate:g}, seed {given.seed}"
        found = measure(bench, spec)
        results = read_json(given.output) | {part: found}
        write(given.output, results, report(results), {"tasks": NUM_TASKS, "spec": spec}, part)


if __name__ == "__main__":
    main()
