"""How much of the gap between one learner and data parallel a swarm of four closes, by task.

python -m benchmarks.convergence.tasks        55 minutes, one core; stored runs are not repeated
python -m benchmarks.convergence.tasks --cells "text, dense" --seeds --set sync.density=0.125

The swarm is `benchmarks.harness.virtual_swarm` with the settings of a new run. `--set` departs from
them in the swarm alone, which keeps the learning rate that was tuned without it. The vision cells
read Fashion-MNIST, as Debian's package dataset-fashion-mnist installs it.
"""

import argparse
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

import torch

from benchmarks.convergence import tasks_text, tasks_vision
from benchmarks.convergence.tasks_report import STEPS, TUNING_SEED, report
from benchmarks.convergence.tasks_runs import Arm, Workload, measure
from benchmarks.harness.reporting import RESULTS, read_json, write_json

SEEDS = (1, 2, 3)
FACTOR_MIN, FACTOR_MAX = 1 / 16, 16
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")


@dataclass
class Cell:
    name: str
    workload: Workload
    output: Path

    def tune(self, arm: Arm, first: float) -> float:
        """Doubles and halves the factor until the best has a worse neighbour on either side."""
        losses = {first: self.run(arm, first, TUNING_SEED)["loss"]}
        while True:
            best = min(losses, key=losses.__getitem__)
            untried = [each for each in (best * 2, best / 2) if each not in losses]
            if not untried or not FACTOR_MIN < best < FACTOR_MAX:
                return best
            losses[untried[0]] = self.run(arm, untried[0], TUNING_SEED)["loss"]

    def run(
        self,
        arm: Arm,
        factor: float,
        seed: int,
        changes: Mapping[str, Any] | None = None,
        steps: int = STEPS,
    ) -> dict[str, Any]:
        key = {"arm": arm, "factor": factor, "seed": seed, "changes": dict(changes or {})}
        key |= {} if steps == STEPS else {"steps": steps}
        for run in read_json(self.output).get(self.name, []):
            if key.items() <= run.items() and run.get("steps", STEPS) == steps:
                return dict(run)
        run = key | measure(self.workload, arm, factor, seed, steps, changes or {})
        settings = {"spec": run.pop("spec"), "steps": steps}
        print(self.name, run, flush=True)
        stored = read_json(self.output)
        stored.setdefault(self.name, []).append(run)
        write_json(self.output, stored, settings, f"{self.name}: {key}")
        return run


def workloads(images: Path) -> dict[str, Workload]:
    return {
        "text, dense": tasks_text.TextWorkload(tasks_text.DENSE),
        "text, experts": tasks_text.TextWorkload(tasks_text.MIXTURE),
        "vision, dense": tasks_vision.VisionWorkload(images, has_experts=False),
        "vision, experts": tasks_vision.VisionWorkload(images, has_experts=True),
    }


def main() -> None:
    parser = argparse.ArgumentParser("python -m benchmarks.convergence.tasks", description=__doc__)
    parser.add_argument("--cells", nargs="*", choices=workloads(FASHION_MNIST))
    parser.add_argument("--seeds", nargs="*", type=int, default=SEEDS, help="none: the tuning seed")
    parser.add_argument("--steps", type=int, default=STEPS, help=f"rates stay tuned for {STEPS}")
    parser.add_argument("--set", nargs="+", default=[], metavar="TABLE.KEY=JSON")
    parser.add_argument("--images", type=Path, default=FASHION_MNIST, help="the folder of the data")
    parser.add_argument("--output", type=Path, default=RESULTS / "tasks")
    arguments = parser.parse_args()
    changes = {key: json.loads(value) for key, value in (s.split("=") for s in arguments.set)}
    torch.set_num_threads(1)
    known = workloads(arguments.images)
    for name in known if arguments.cells is None else arguments.cells:
        cell, factor = Cell(name, known[name], arguments.output), 1.0
        for arm in get_args(Arm):
            factor = cell.tune(arm, factor)
            for seed in arguments.seeds or (TUNING_SEED,):
                cell.run(arm, factor, seed, changes if arm == "swarm" else None, arguments.steps)
    arguments.output.with_suffix(".md").write_text(report(read_json(arguments.output)))


if __name__ == "__main__":
    main()
