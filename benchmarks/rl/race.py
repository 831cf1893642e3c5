"""How soon do one member, two members and `trl.GRPOTrainer` reach the same reward?

    python -m benchmarks.rl.race FOLDER ARM ... [--seed 1] [--steps N]

The run is that of `p2pdiloco demo --task agent`, and FOLDER keeps its warm start. Each member, and
TRL, is pinned to a core of its own, so this needs Linux and two idle cores.

    one, two     so many real daemons
    trl          `GRPOTrainer`, with the same file of tools, rows and settings

The metric is the wall time until the version whose step, averaged with the one before, first has a
training reward of 0.8. The first step includes the start, and counts as one of mean length.
An arm stops there, or after `--steps`.
"""

import argparse
import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from benchmarks.harness.launchers import Executed
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.rl import two_nodes
from benchmarks.rl.orders_bench import Bench
from benchmarks.rl.step_size import REWARD

OUTPUT = RESULTS / "rl_race"
ARMS = ("one", "two", "trl")
NUM_STEPS = 16

type Result = dict[str, Any]


def measure(bench: Bench, arm: str, num_steps: int) -> Result:
    cores = sorted(os.sched_getaffinity(0))
    if arm == "trl":
        with _pinned(cores[0]):
            trained = bench.train_with_trl(num_steps, _has_reached)
    else:
        with bench.running() as swarm:
            used = cores[:1] if arm == "one" else cores[:2]
            launchers = [Executed(("taskset", "--cpu-list", str(core))) for core in used]
            trained = two_nodes.train(swarm, num_steps, launchers, _has_reached)
    first, last = min(trained.wall_s), max(trained.wall_s)
    step_s = (trained.wall_s[last] - trained.wall_s[first]) / (last - first)
    start_s = trained.wall_s[first] - first * step_s
    reached = (step for step in sorted(trained.wall_s) if _has_reached(trained.rewards[: step + 1]))
    return {
        "machine": machine(),
        "rewards": trained.rewards,
        "step_s": step_s,
        "step_cpu_s": trained.step_cpu_s,
        "reward_s": next((trained.wall_s[step] - start_s for step in reached), None),
    }


def _has_reached(rewards: list[float]) -> bool:
    return any(fmean(pair) >= REWARD for pair in pairwise(rewards))


@contextmanager
def _pinned(core: int) -> Iterator[None]:
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def report(results: dict[str, Result]) -> str:
    rows = [
        [
            name,
            f"{each['reward_s']:.0f}" if each["reward_s"] else "not reached",
            f"{each['step_s']:.1f}",
            f"{each['step_cpu_s']:.1f}",
            " ".join(f"{reward:.2f}" for reward in each["rewards"]),
        ]
        for name, each in sorted(results.items())
    ]
    steps = ("seconds a step", "core-seconds a step", "training reward by step")
    columns = ("arm", f"seconds to a reward of {REWARD}", *steps)
    return f"# Time to the same reward\n\n{table(columns, rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("arms", nargs="+", choices=ARMS)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=NUM_STEPS, help="at least 2")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    if given.steps < 2:
        parser.error("--steps must be at least 2, since the first is not timed")
    if "two" in given.arms and len(os.sched_getaffinity(0)) < 2:
        parser.error("the arm two needs two cores")
    torch.set_num_threads(1)
    bench = Bench(given.folder, given.seed)
    for arm in given.arms:
        part = f"seed {given.seed}, {arm}"
        found = measure(bench, arm, given.steps)
        results = read_json(given.output) | {part: found}
        settings = {"steps": given.steps, "spec": bench.spec}
        write(given.output, results, report(results), settings, part)


if __name__ == "__main__":
    main()
