"""What do drafts and placement gain in real daemons, at low load and at high load?

    python -m benchmarks.rl.war low high [--blocks 4]

Workers. Two real daemons on loopback generate with SmolLM2-135M-Instruct, in float32 on one thread
each. A worker's cache holds four trajectories of 2,048 tokens.

Arms. The same two workers serve all four arms: neither drafts nor placement, either one, and both,
which is the product's default. The arms take turns step by step (`arms.py`). Without placement, a
trajectory begins on the worker with the fewest turns and stays there, as in WAR's baseline.

Workload. The model reads 2,400 characters of Python's standard library. In five turns it is then
shown a function, and asked to explain it or to rewrite it, in at most 96 tokens at temperature 1.
A trajectory grows from about 850 tokens to at most 1,900, and a group has four. At low load a step
has one group, and at high load three, which overflow the caches. All rewards are equal and no turn
is replayed, so only generation takes time.

Seeds. The rows and the run have seed 0. There are four blocks of four steps. The steps of a block
have the same tasks and sampling noise, so the arms differ in their tokens only after near ties.

Metric. Throughput is a step's generated tokens over the wall time of its rollouts, at the
dispatcher. An arm's gain is the geometric mean, over the blocks, of its throughput over the
baseline's. It needs two idle cores. The gain by the busier worker's CPU time is given beside it.
The goals for both together are 1.4 at low load and 1.6 at high load, and 0.97 for every arm.

Fairness. The busier worker of each step may generate at most 60 % of an arm's tokens. Otherwise the
benchmark fails, after it has stored its figures.
"""

import argparse
import json
import random
import shutil
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import fmean, geometric_mean

from pydantic import JsonValue

from benchmarks.harness.daemons import wait_until
from benchmarks.harness.launchers import FORKED, Executed
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.harness.swarm import Swarm
from benchmarks.rl import journal, review_code
from benchmarks.rl.arms import ARMS, BASELINE, Arm, arm_of
from benchmarks.rl.two_nodes import NODES
from benchmarks.rollouts.review import MODEL, MODULES, REQUESTS, functions_of, source_text
from p2pdiloco.recipes import fine_tuning, for_rl
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco_daemon.train.drafting.spec_file import write_draft

OUTPUT = RESULTS / "rl_war"
NUM_GROUPS = {"low": 1, "high": 3}
GROUP_SIZE = 4
NUM_BLOCKS = 4
NUM_ROWS = 64
SEED = 0
SHARE_MAX = 0.6
STEP_TIMEOUT_S = 1800.0
"""The slowest arm takes about a third of this on idle cores."""
CODE_FILE = "review.py"
PROMPTS_FILE = "prompts.jsonl"
JOURNAL_FILE = "journal.jsonl"


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The model and the sizes of a trajectory. Only the test of this benchmark changes them."""

    model: str = MODEL
    file_chars: int = 2400
    function_chars_max: int = 450
    num_turns: int = 5
    answer_tokens_max: int = 96
    sequence_length: int = 2048
    num_cached: int = 4
    """A worker's cache holds so many trajectories of `sequence_length`."""

    def draft(self, num_groups: int) -> RunSpec:
        tuning = fine_tuning("war", self.model, DataSpec(), AdapterSpec(), self.sequence_length)
        draft = for_rl(
            tuning,
            code=CODE_FILE,
            prompts=PROMPTS_FILE,
            num_groups=num_groups,
            group_size=GROUP_SIZE,
            turns_max=self.num_turns,
            answer_tokens_max=self.answer_tokens_max,
            replayed_share=0.0,
        )
        return draft.model_copy(update={"seed": SEED})

    def row(self, rng: random.Random) -> dict[str, JsonValue]:
        file = source_text(rng, self.file_chars)[: self.file_chars]
        functions = rng.sample(functions_of(MODULES), self.num_turns)
        first, *later = (
            f"{source[: self.function_chars_max]}\n\n{REQUESTS[turn % len(REQUESTS)]}"
            for turn, source in enumerate(functions)
        )
        opening = f"Help me to review this file.\n\n{file}\n\n{first}"
        return {"prompt": [{"role": "user", "content": opening}], "requests": [*later]}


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


def measure(workload: Workload, num_groups: int, num_blocks: int) -> list[StepFigures]:
    """Runs the blocks on one swarm, and returns the figures of their steps."""
    steps = range(num_blocks * len(ARMS))
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as name:
        root = Path(name)
        _write_run(root, workload, num_groups)
        path = root / JOURNAL_FILE
        path.touch()
        wrapper = (sys.executable, "-m", "benchmarks.rl.timed_node", str(path))
        launcher = Executed((*wrapper, str(workload.num_cached)))
        with Swarm(root, spec=None, launcher=FORKED) as swarm:
            options = (f"--allow-code={swarm.first.spec.code_digest}", "--precision=float32")
            for node in NODES:
                swarm.join(node, *options, "--threads=1", launcher=launcher)
            for step in steps:
                wait_until(f"step {step}", partial(_has_ended, swarm, path, step), STEP_TIMEOUT_S)
                print(f"step {step + 1} of {len(steps)}: {arm_of(step).name}", flush=True)
            swarm.leave()
        return [_figures(path, step) for step in steps]


def busier_share(steps: Sequence[StepFigures], arm: Arm) -> float:
    """Returns the share of the arm's tokens that the busier worker of each step has generated."""
    generated = [step.generated for step in _of(steps, arm)]
    return sum(map(max, generated)) / sum(map(sum, generated))


def require_fair(steps: Sequence[StepFigures]) -> None:
    for arm in ARMS:
        share = busier_share(steps, arm)
        assert share <= SHARE_MAX, f"one worker has {share:.0%} of the arm {arm.name!r}"


def report(loads: Mapping[str, Sequence[StepFigures]]) -> str:
    columns = ("load", "arm", "gain", "by block", "gain by CPU time", "busier worker")
    means = ("rollouts, s", "generated tokens", "drafted tokens", "cached prompt tokens")
    rows = [[load, arm.name, *_cells(steps, arm)] for load, steps in loads.items() for arm in ARMS]
    return (
        "# Drafts and placement in real daemons\n\n"
        "Command: `python -m benchmarks.rl.war`. A gain is an arm's throughput over that of the"
        f' arm "{BASELINE.name}" on the same tasks. The last four columns are means of a step.\n\n'
        f"{table((*columns, *means), rows)}"
    )


def _cells(steps: Sequence[StepFigures], arm: Arm) -> list[str]:
    own = _of(steps, arm)
    gains = []
    cpu_gains = []
    for ours, baseline in zip(own, _of(steps, BASELINE), strict=True):
        token_ratio = sum(ours.generated) / sum(baseline.generated)
        gains.append(token_ratio * baseline.rollouts_s / ours.rollouts_s)
        cpu_gains.append(token_ratio * max(baseline.cpu_s) / max(ours.cpu_s))
    return [
        f"{geometric_mean(gains):.2f}",
        " ".join(f"{gain:.2f}" for gain in gains),
        f"{geometric_mean(cpu_gains):.2f}",
        f"{busier_share(steps, arm):.0%}",
        f"{fmean(step.rollouts_s for step in own):.1f}",
        f"{fmean(sum(step.generated) for step in own):,.0f}",
        f"{fmean(step.drafted for step in own):,.0f}",
        f"{fmean(step.reused for step in own):,.0f}",
    ]


def _of(steps: Sequence[StepFigures], arm: Arm) -> list[StepFigures]:
    return [step for step in steps if step.arm == arm.name]


def _write_run(root: Path, workload: Workload, num_groups: int) -> None:
    write_draft(root / "run.toml", workload.draft(num_groups))
    shutil.copyfile(review_code.__file__, root / CODE_FILE)
    rng = random.Random(SEED)
    rows = (json.dumps(workload.row(rng)) for _ in range(NUM_ROWS))
    (root / PROMPTS_FILE).write_text("\n".join(rows) + "\n")


def _has_ended(swarm: Swarm, path: Path, step: int) -> bool:
    for node in swarm.nodes.values():
        assert node.is_alive, node.words()
    return bool(journal.entries(path, "rollouts", step))


def _figures(path: Path, step: int) -> StepFigures:
    span = journal.entries(path, "rollouts", step)[-1]
    passes = journal.entries(path, "pass", step)
    is_whole = all(span["began_s"] <= each["at_s"] <= span["ended_s"] for each in passes)
    assert is_whole, f"step {step} was dispatched more than once, so its time is unknown"
    by_worker = defaultdict(list)
    for each in passes:
        by_worker[each["pid"]].append(each)
    return StepFigures(
        arm=arm_of(step).name,
        rollouts_s=span["ended_s"] - span["began_s"],
        generated=[sum(each["generated"] for each in own) for own in by_worker.values()],
        cpu_s=[sum(each["cpu_s"] for each in own) for own in by_worker.values()],
        drafted=sum(each["drafted"] for each in passes),
        reused=sum(each["reused"] for each in passes),
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("loads", nargs="+", choices=NUM_GROUPS)
    parser.add_argument("--blocks", type=int, default=NUM_BLOCKS, help="of four steps each")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    if given.blocks < 1:
        parser.error("--blocks must be at least 1")
    measured = []
    for load in given.loads:
        steps = measure(Workload(), NUM_GROUPS[load], given.blocks)
        measured.append(steps)
        results = read_json(given.output)
        results[load] = {"machine": machine(), "steps": [asdict(step) for step in steps]}
        loads = {name: [StepFigures(**s) for s in each["steps"]] for name, each in results.items()}
        settings = {"workload": Workload(), "groups": NUM_GROUPS[load], "blocks": given.blocks}
        write(given.output, results, report(loads), settings, load)
    for steps in measured:
        require_fair(steps)


if __name__ == "__main__":
    main()
