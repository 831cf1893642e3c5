"""Does a swarm learn to chain tool calls, and at what cost beside `trl.GRPOTrainer`?

    python -m benchmarks.rl.agent FOLDER ARM ... [--seed 0] [--steps N]

The run is that of `p2pdiloco demo --task agent`. FOLDER keeps its warm start, from which all arms
and seeds begin. Each arm is stored with its seed, beside those measured before.

    start        the checkpoint and the warm start
    swarm        two real daemons
    trl          `GRPOTrainer` on one thread, with the same file of tools, rows and settings
    dense, sparse    two learners with the payloads of fast links, and of slow ones (`lockstep.py`)

All models play the same held-out tasks on our engine, at temperature 1. Costs leave out the first
step. Core-seconds include every process of the swarm.
"""

import argparse
import asyncio
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.rl.response_template import RESPONSE_TEMPLATE
from benchmarks.harness.swarm import Swarm
from benchmarks.rl import two_nodes
from benchmarks.rl.lockstep import Lockstep
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.owner.preflight.signing import prepare_run
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.training.rl.held_out import play_unseen
from p2pdiloco_daemon.training.rl.user_code.contents import TRAINING
from p2pdiloco_daemon.workflows.demo import orders
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL
from p2pdiloco_daemon.workflows.demo.warm_start import write_warm_start

OUTPUT = RESULTS / "rl_agent"
LEARNING_ARMS = ("swarm", "trl")
WIRE_ARMS = ("dense", "sparse")
NUM_STEPS = 16
NUM_TASKS = 128


Result = dict[str, Any]


class Bench:
    """The warm start, and a run that is built from it to tell training rows from held-out ones."""

    def __init__(self, folder: Path, seed: int, num_tasks: int) -> None:
        self._warm_start = folder.resolve() / orders.WARM_START
        if not self._warm_start.exists():
            write_warm_start(CHAT_MODEL, self._warm_start)
        orders.write_orders_task(folder)
        owner, draft = Identity.load_or_create(folder / "owner.key"), orders.orders_draft()
        self._directory = folder / "run"
        self._run = asyncio.run(
            prepare_run(with_defaults(draft), owner, self._directory, folder)
        ).spec
        self._files, self._num_tasks = RunFiles.in_directory(self._directory), num_tasks
        model = ModelSpec(checkpoint=str(self._warm_start))
        self._draft = draft.model_copy(update={"seed": seed, "model": model})

    @property
    def spec(self) -> RunSpec:
        """The signed run, with the seed of this bench."""
        return self._run.model_copy(update={"seed": self._draft.seed})

    def start(self) -> Result:
        sources = {"checkpoint": CHAT_MODEL, "warm_start": str(self._warm_start)}
        rewards = {name: self.unseen(load_checkpoint(each)) for name, each in sources.items()}
        return rewards | {"spec": self._run}

    def measure(self, arm: str, num_steps: int) -> Result:
        if arm in LEARNING_ARMS:
            return self.swarm(num_steps) if arm == "swarm" else self.trl(num_steps)
        return self.wired(arm, num_steps)

    def swarm(self, num_steps: int) -> Result:
        with self.running() as swarm:
            return self._learnt(two_nodes.train(swarm, num_steps)) | {"spec": swarm.first.spec}

    @contextmanager
    def running(self) -> Iterator[Swarm]:
        """Yields the run's swarm, which has no members yet."""
        with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as name:
            write_draft(Path(name, "run.toml"), self._draft)
            orders.write_orders_task(Path(name))
            with Swarm(Path(name), spec=None, launcher=EXECUTED) as swarm:
                yield swarm

    def trl(self, num_steps: int) -> Result:
        return self._learnt(self.train_with_trl(num_steps)) | {"spec": with_defaults(self._draft)}

    def train_with_trl(
        self, num_steps: int, goal: two_nodes.Goal = two_nodes.never
    ) -> two_nodes.Trained:
        from benchmarks.rl import grpo_baseline  # the other arms need no TRL

        spec, tokenizer = with_defaults(self._draft), load_tokenizer(str(self._warm_start))
        tokenizer.response_template = RESPONSE_TEMPLATE
        prompts = self._files.task / f"{TRAINING}.jsonl"
        with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as folder:
            code = Path(shutil.copy(self._files.code, folder))
            return grpo_baseline.train(spec, code, prompts, num_steps, tokenizer, goal)

    def wired(self, arm: str, num_steps: int) -> Result:
        spec = self.spec
        run = self.lockstep(spec, DENSE if arm == "dense" else spec.sync.density)
        run.train(num_steps)
        return vars(run.curves) | {"unseen": self.unseen(run.model()), "spec": spec}

    def lockstep(self, spec: RunSpec, density: float = DENSE) -> Lockstep:
        [genesis] = genesis_anchors(self._directory, spec)
        return Lockstep(spec, self._files, genesis, density)

    def _learnt(self, trained: two_nodes.Trained) -> Result:
        return trained.figures(self._draft) | {"unseen": self.unseen(trained.model)}

    def unseen(self, model: Any) -> float:
        return play_unseen(self._run, self._files, model, self._num_tasks).reward


def report(results: dict[str, Result]) -> str:
    return (
        f"# Learning to chain tool calls\n\n{_rewards_table(results)}\n\n"
        "Dense and sparse payloads on the same tasks, which are others than those above. Unmerged "
        "is the model's distance from the sum of all outer gradients, over that sum's norm.\n\n"
        f"{_wires_table(results)}"
    )


def _rewards_table(results: dict[str, Result]) -> str:
    rewards = {
        "chance": orders.CHANCE_REWARD,
        "the best policy that calls no tool": orders.TOOLLESS_REWARD,
        "the best policy that ignores what is asked": orders.UNGUIDED_REWARD,
    }
    if start := results.get("start"):
        rewards |= {"the checkpoint": start["checkpoint"], "the warm start": start["warm_start"]}
    rows = [[name, "", f"{reward:.3f}", "", ""] for name, reward in rewards.items()]
    for name, each in sorted(results.items()):
        if name.startswith(LEARNING_ARMS):
            curve = " ".join(f"{reward:.2f}" for reward in each["rewards"])
            speed = f"{each['samples_per_core_s']:.2f}"
            rows.append([name, each["samples"], f"{each['unseen']:.3f}", speed, curve])
    unseen, speed = "reward on unseen tasks", "samples per core-second"
    return table(("policy", "samples", unseen, speed, "training reward by step"), rows)


def _wires_table(results: dict[str, Result]) -> str:
    rows = [
        [
            name,
            f"{fmean(each['density']):.1%}",
            f"{fmean(each['num_bytes']) / 1000:,.0f}",
            f"{each['unmerged'][-1]:.0%}",
            f"{each['unseen']:.3f}",
            f"{fmean(each['rewards']):.3f}",
            " ".join(f"{reward:.2f}" for reward in each["rewards"]),
        ]
        for name, each in sorted(results.items())
        if name.startswith(WIRE_ARMS)
    ]
    sent = ("payloads", "values that are not zero", "kB of a contribution", "unmerged")
    return table((*sent, "reward on unseen tasks", "mean training reward", "by step"), rows)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("arms", nargs="+", choices=("start", *LEARNING_ARMS, *WIRE_ARMS))
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, help=f"at least 2 (default: {NUM_STEPS})")
    parser.add_argument("--tasks", type=int, default=NUM_TASKS, help="unseen tasks to play")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    if given.steps is not None and given.steps < 2:
        parser.error("--steps must be at least 2, since the first is not timed")
    torch.set_num_threads(1)
    bench = Bench(given.folder, given.seed, given.tasks)
    for arm in given.arms:
        part, settings = f"{arm}, seed {given.seed}", {"tasks": given.tasks}
        if arm == "start":
            part, found = arm, bench.start()
        else:
            steps = settings["steps"] = given.steps or NUM_STEPS
            found = bench.measure(arm, steps)
        settings["spec"] = found.pop("spec")
        results = read_json(given.output) | {part: found}
        write(given.output, results, report(results), settings, part)


if __name__ == "__main__":
    main()
