"""How much longer does a script's step take once it is attached?

    python -m benchmarks.attach.step_time [--models cnn 1m 10m] [--pairs N]

One process holds two copies of a model. One is attached to a new run with default settings, whose
node runs on the same machine; the other knows nothing of us. They train in turns, and each turn is
divided by its neighbour. On loopback merges come as often as the run allows, so this is the worst
case. A turn includes the hook, with every snapshot and install. The bootstrap peer, which a member
does not have beside it, does not follow the merges.

"On a core" is the CPU time of the training thread, which other programs disturb less. Models that
are not named keep their stored results.
"""

import argparse
import copy
import json
import math
import tempfile
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import torch
from torch import Tensor, nn

import p2pdiloco
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.harness.signed_run import signed_spec
from p2pdiloco.spec import ModelSpec

OUTPUT = RESULTS / "attach_step_time"
TURN_S = 0.3
"""Short, so that neighbouring turns meet the same disturbances."""
STEPS_MIN = 7
"""A turn holds at least one period of the run."""


@dataclass(frozen=True, slots=True)
class Workload:
    build: Callable[[], nn.Module]
    loss: Callable[[nn.Module], Tensor]
    num_pairs: int


def _cnn() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 32, 3), nn.BatchNorm2d(32), nn.ReLU()),
        *(nn.Conv2d(32, 64, 3), nn.BatchNorm2d(64), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(64 * 4 * 4, 10)),
    )


def _image_loss(model: nn.Module) -> Tensor:
    return nn.functional.cross_entropy(model(torch.rand(32, 1, 8, 8)), torch.randint(10, (32,)))


def _text_loss(model: nn.Module) -> Tensor:
    tokens = torch.randint(256, (4, 128))
    loss: Tensor = model(input_ids=tokens, labels=tokens, use_cache=False).loss
    return loss


WORKLOADS = {
    "cnn": Workload(_cnn, _image_loss, 80),
    "1m": Workload(lambda: p2pdiloco.build_model(ModelSpec(preset="tiny"), 0, 128), _text_loss, 48),
    "10m": Workload(
        lambda: p2pdiloco.build_model(ModelSpec(preset="small"), 0, 128), _text_loss, 16
    ),
}


class Loop:
    def __init__(self, model: nn.Module, workload: Workload) -> None:
        self.model, self._workload = model, workload
        self.optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)

    def turn(self, num_steps: int) -> tuple[float, float]:
        """Returns the seconds per step, by the clock and on a core."""
        wall, core = time.perf_counter(), time.thread_time()
        for _ in range(num_steps):
            self._workload.loss(self.model).backward()  # type: ignore[no-untyped-call]
            self.optimizer.step()
            self.optimizer.zero_grad()
        return (time.perf_counter() - wall) / num_steps, (time.thread_time() - core) / num_steps


def measure(workload: Workload, num_pairs: int, folder: Path) -> dict[str, Any]:
    model = workload.build()
    plain, attached = Loop(copy.deepcopy(model), workload), Loop(model, workload)
    plain.turn(2)
    num_steps = max(STEPS_MIN, round(TURN_S / plain.turn(3)[0]))
    bootstrap_peer = ["--listen", "127.0.0.1", "--port", "0", "--status-port", "0", "--no-follow"]
    with p2pdiloco.attach(
        model,
        attached.optimizer,
        start=folder / "run.toml",
        directory=folder / "node",
        join_options="--listen 127.0.0.1:0 --port 0",
        bootstrap_options=[*bootstrap_peer, "--dir", str(folder / "first-peer")],
        say=lambda _line: None,
    ) as swarm:
        while not _status(swarm)["merges_total"]:
            attached.turn(num_steps)
        before = _status(swarm)
        pairs = [(plain.turn(num_steps), attached.turn(num_steps)) for _ in range(num_pairs)]
        after = _status(swarm)
    return {
        "num_parameters": sum(each.numel() for each in model.parameters()),
        "step_ms": 1000 * mean(alone[0] for alone, _ in pairs),
        "steps": num_pairs * num_steps,
        "merges": after["merges_total"] - before["merges_total"],
        "hook_share": (after["learner"]["stall_s"] - before["learner"]["stall_s"])
        / sum(num_steps * ours[0] for _, ours in pairs),
        "wall_ratios": [ours[0] / alone[0] for alone, ours in pairs],
        "core_ratios": [ours[1] / alone[1] for alone, ours in pairs],
    }


def _status(swarm: p2pdiloco.Swarm) -> dict[str, Any]:
    with urllib.request.urlopen(f"{swarm.page_url}api/status", timeout=30) as response:
        status: dict[str, Any] = json.load(response)
        return status


def _with_error(ratios: list[float]) -> str:
    """The arithmetic mean of noisy ratios would exceed 1 even for two equal loops."""
    logs = list(map(math.log, ratios))
    return f"{math.exp(mean(logs)):.3f} ± {stdev(logs) / len(logs) ** 0.5:.3f}"


def report(results: dict[str, dict[str, Any]]) -> str:
    columns = ["model", "step alone", "steps", "merges", "in the hook", "by the clock", "on a core"]
    rows = [
        (
            f"{name}, {each['num_parameters'] / 1e6:.2f} M",
            f"{each['step_ms']:.1f} ms",
            each["steps"],
            each["merges"],
            f"{each['hook_share']:.2%}",
            _with_error(each["wall_ratios"]),
            _with_error(each["core_ratios"]),
        )
        for name, each in results.items()
    ]
    legend = "Attached step over plain step: geometric mean and standard error over pairs of turns."
    return f"{legend}\n\n{table(columns, rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--pairs", type=int, help="of turns; by default enough for 1 to 3 minutes")
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    load, results = machine(), read_json(arguments.output).get("models", {})
    for name in arguments.models:
        workload = WORKLOADS[name]
        with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as folder:
            results[name] = measure(workload, arguments.pairs or workload.num_pairs, Path(folder))
            settings = {"spec": signed_spec(Path(folder, "first-peer")), "options": arguments}
        figures = {"machine": load, "models": results}
        write(arguments.output, figures, report(results), settings, name)


if __name__ == "__main__":
    main()
