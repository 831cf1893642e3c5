"""What do drafts and placement gain in real daemons, at low load and at high load?

    python -m benchmarks.rl.war agent tools low high [--blocks 4]

Workers. Two real daemons on loopback generate with SmolLM2-135M-Instruct, in float32 on one thread
each, at temperature 1. All rewards are equal, so only generation takes time.

Workloads (`war_workloads.py`). At low load a step has one group of four trajectories. At high load
it has three, which overflow the caches.

    agent   low load: a coding agent makes twelve edits with tools, in up to 4,096 tokens
    tools   high load: a prompt of 1,000 tokens, and six calls of 12 with results of 220
    low     low load: a review in prose, whose five turns take it from 850 tokens to at most 1,900
    high    high load: the same review

The first two were chosen after the review had missed the goals. They are closer to the paper's, and
had shown larger gains outside the daemons. The first run of `agent` trains its adapter, and keeps
it in ~/.cache/p2pdiloco-benchmarks.

Arms. The same two workers serve all arms, which take turns step by step (`arms.py`): neither drafts
nor placement, and both, which is the product's default. The review also has each one alone. Without
placement, a trajectory begins on the worker with the fewest turns and stays there, as in WAR's
baseline.

Seeds. The rows and the run have seed 0. A block has one step for each arm, with the same tasks and
sampling noise, so the arms differ in their tokens only after near ties. A finished block is stored
and not repeated. To measure anew, give another `--output`.

Metric. Throughput is a step's generated tokens over the wall time of its rollouts, at the
dispatcher. An arm's gain is the geometric mean, over the blocks, of its throughput over the
baseline's. It needs two idle cores. The gain by the busier worker's CPU time is given beside it.
The goals for both together are 1.4 at low load and 1.6 at high load, and 0.97 for every arm.

Fairness. The busier worker of each step may generate at most 60 % of an arm's tokens. Otherwise the
benchmark fails, after it has stored its figures.
"""

import argparse
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any

from benchmarks.harness.daemons import wait_until
from benchmarks.harness.launchers import FORKED, Executed
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.harness.swarm import Swarm
from benchmarks.rl import journal
from benchmarks.rl.arms import ARMS, BASELINE, Arm, Schedule
from benchmarks.rl.two_nodes import NODES
from benchmarks.rl.war_workloads import WORKLOADS, Workload
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft

OUTPUT = RESULTS / "rl_war"
NUM_BLOCKS = 4
SHARE_MAX = 0.6
STEP_TIMEOUT_S = 1800.0
"""The slowest arm takes about a third of this on idle cores."""
JOURNAL_FILE = "journal.jsonl"


@dataclass(frozen=True, slots=True, kw_only=True)
class StepFigures:
    """The measurements of one step."""

    arm: str
    rollouts_s: float
    generated: Sequence[int]
    """The tokens of each worker that has generated any."""
    cpu_s: Sequence[float]
    """The CPU time of each such worker's engine."""
    drafted: int
    reused: int
    """The prompt tokens that came from a cache."""
    prompted: int
    """The prompt tokens of all turns."""
    sequence_passes: int
    """The passes that gave tokens, counted once for each sequence that got any."""


def measure(workload: Workload, blocks: range) -> Iterator[list[StepFigures]]:
    """Runs the blocks on one swarm, and yields the figures of each as soon as it has ended."""
    schedule = Schedule(workload.num_arms, blocks.start)
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as name:
        root = Path(name)
        write_draft(root / "run.toml", workload.prepare(root))
        path = root / JOURNAL_FILE
        path.touch()
        wrapper = (sys.executable, "-m", "benchmarks.rl.timed_node", str(path))
        settings = (str(workload.num_cached), f"{schedule.num_arms},{schedule.first_block}")
        with Swarm(root, spec=None, launcher=FORKED) as swarm:
            options = ["--precision=float32", "--threads=1"]
            if digest := swarm.first.spec.code_digest:
                options.append(f"--allow-code={digest}")
            for node in NODES:
                swarm.join(node, *options, launcher=Executed((*wrapper, *settings)))
            for index in range(len(blocks)):
                steps = range(index * schedule.num_arms, (index + 1) * schedule.num_arms)
                yield [_await_step(swarm, path, step, schedule.arm_of(step)) for step in steps]
            swarm.leave()


def add_blocks(output: Path, name: str, workload: Workload, num_blocks: int) -> list[StepFigures]:
    """Measures and stores the blocks that `output` lacks. Returns all steps of the workload."""
    steps = _steps_in(read_json(output)).get(name, [])
    missing = range(len(steps) // workload.num_arms, num_blocks)
    if not missing:
        return steps
    for number, block in enumerate(measure(workload, missing), missing.start):
        steps += block
        results = read_json(output)
        results[name] = {"machine": machine(), "steps": [asdict(step) for step in steps]}
        settings = {"workload": workload}
        write(output, results, report(_steps_in(results)), settings, f"{name}/{number}")
    return steps


def busier_share(steps: Sequence[StepFigures], arm: Arm) -> float:
    """Returns the share of the arm's tokens that the busier worker of each step has generated."""
    generated = [step.generated for step in _of(steps, arm)]
    return sum(map(max, generated)) / sum(map(sum, generated))


def require_fair(steps: Sequence[StepFigures]) -> None:
    for arm in _arms_in(steps):
        share = busier_share(steps, arm)
        assert share <= SHARE_MAX, f"one worker has {share:.0%} of the arm {arm.name!r}"


def report(workloads: Mapping[str, Sequence[StepFigures]]) -> str:
    columns = ("workload", "arm", "gain", "by block", "gain by CPU time", "busier worker")
    rates = ("cache hit rate", "tokens per pass")
    means = ("rollouts, s", "generated tokens", "drafted tokens", "cached prompt tokens")
    rows = [
        [name, arm.name, *_cells(steps, arm)]
        for name, steps in workloads.items()
        for arm in _arms_in(steps)
    ]
    return (
        "# Drafts and placement in real daemons\n\n"
        "Command: `python -m benchmarks.rl.war`. A gain is an arm's throughput over that of the"
        f' arm "{BASELINE.name}" on the same tasks. The hit rate is the cached share of all prompt'
        " tokens, and the tokens per pass are those of one sequence. The last four columns are"
        ' means of a step. "low" and "high" are the review in prose.\n\n'
        f"{table((*columns, *rates, *means), rows)}"
    )


def _cells(steps: Sequence[StepFigures], arm: Arm) -> list[str]:
    own = _of(steps, arm)
    gains = []
    cpu_gains = []
    for ours, baseline in zip(own, _of(steps, BASELINE), strict=True):
        token_ratio = sum(ours.generated) / sum(baseline.generated)
        gains.append(token_ratio * baseline.rollouts_s / ours.rollouts_s)
        cpu_gains.append(token_ratio * max(baseline.cpu_s) / max(ours.cpu_s))
    hit_rate = sum(step.reused for step in own) / sum(step.prompted for step in own)
    num_generated = sum(sum(step.generated) for step in own)
    tokens_per_pass = num_generated / sum(step.sequence_passes for step in own)
    return [
        f"{geometric_mean(gains):.2f}",
        " ".join(f"{gain:.2f}" for gain in gains),
        f"{geometric_mean(cpu_gains):.2f}",
        f"{busier_share(steps, arm):.0%}",
        f"{hit_rate:.2f}",
        f"{tokens_per_pass:.2f}",
        f"{fmean(step.rollouts_s for step in own):.1f}",
        f"{fmean(sum(step.generated) for step in own):,.0f}",
        f"{fmean(step.drafted for step in own):,.0f}",
        f"{fmean(step.reused for step in own):,.0f}",
    ]


def _arms_in(steps: Sequence[StepFigures]) -> list[Arm]:
    return [arm for arm in ARMS if _of(steps, arm)]


def _of(steps: Sequence[StepFigures], arm: Arm) -> list[StepFigures]:
    return [step for step in steps if step.arm == arm.name]


def _await_step(swarm: Swarm, path: Path, step: int, arm: Arm) -> StepFigures:
    wait_until(f"step {step}", partial(_has_ended, swarm, path, step), STEP_TIMEOUT_S)
    figures = _figures(path, step, arm)
    print(figures, flush=True)
    return figures


def _has_ended(swarm: Swarm, path: Path, step: int) -> bool:
    for node in swarm.nodes.values():
        assert node.is_alive, node.words()
    return bool(journal.entries(path, "rollouts", step))


def _figures(path: Path, step: int, arm: Arm) -> StepFigures:
    span = journal.entries(path, "rollouts", step)[-1]
    passes = journal.entries(path, "pass", step)
    is_whole = all(span["began_s"] <= each["at_s"] <= span["ended_s"] for each in passes)
    assert is_whole, f"step {step} was dispatched more than once, so its time is unknown"
    by_worker = defaultdict(list)
    for each in passes:
        by_worker[each["pid"]].append(each)
    return StepFigures(
        arm=arm.name,
        rollouts_s=span["ended_s"] - span["began_s"],
        generated=[sum(each["generated"] for each in own) for own in by_worker.values()],
        cpu_s=[sum(each["cpu_s"] for each in own) for own in by_worker.values()],
        drafted=sum(each["drafted"] for each in passes),
        reused=sum(each["reused"] for each in passes),
        prompted=sum(each["prompted"] for each in journal.entries(path, "turn", step)),
        sequence_passes=sum(each["sequences"] for each in passes),
    )


def _steps_in(results: Mapping[str, Any]) -> dict[str, list[StepFigures]]:
    return {name: [StepFigures(**s) for s in each["steps"]] for name, each in results.items()}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("workloads", nargs="+", choices=WORKLOADS)
    parser.add_argument("--blocks", type=int, default=NUM_BLOCKS, help="including the stored ones")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    if given.blocks < 1:
        parser.error("--blocks must be at least 1")
    measured = [
        add_blocks(given.output, name, WORKLOADS[name], given.blocks) for name in given.workloads
    ]
    for steps in measured:
        require_fair(steps)


if __name__ == "__main__":
    main()
