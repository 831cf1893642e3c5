"""One node's speed and its learner's peak memory, beside `trl.SFTTrainer`. Needs Linux.

    python -m benchmarks.finetuning.cost gsm8k-train.jsonl
    python -m benchmarks.finetuning.cost DATA --model HuggingFaceTB/SmolLM2-1.7B-Instruct

Both get the same examples and adapter, and one thread. The node chooses its own fit. SFTTrainer has
its defaults and packing, so it takes 8 rows of 1,024 tokens at once. It also runs with one row,
which needs the least memory and is about as many tokens as a step of the node.

The clock runs from the end of the first step to the end of the last; the node merges meanwhile.
It also evaluates once after two minutes, which SFTTrainer does not, and which is a large part of a
short run. So the speed of the median step is given too.
"""

import argparse
import math
import multiprocessing
import os
import time
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from operator import truediv
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from transformers import TrainerCallback

from benchmarks.harness.daemons import NodeProcess, wait_until
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.swarm import Swarm
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.cli.drafting.drafts import data_of, pretrained_draft
from p2pdiloco_daemon.cli.new import write_draft
from p2pdiloco_daemon.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.view import JsonObject

OUTPUT = RESULTS / "finetune_cost"
STEPS = 16
"""The node's timed steps, and SFTTrainer's timed rows."""
ROWS = (8, 1)
STEP_TIMEOUT_S = 1800.0
"""The first step follows the download of the base and an evaluation."""


def node_cost(swarm: Swarm, steps: int) -> JsonObject:
    node = swarm.join("node")
    statuses = [_after(node, step + 1) for step in range(steps + 1)]
    peak_mb = _peak_mb(wait_until("the learner", node.learner).pid)
    node.leave()
    last = statuses[-1]
    return {
        "peer_id": last["peer_id"],
        "fit": last["learner"]["fit"]["words"],
        "tokens": _differences(
            each["tokens"]["processed"] // len(last["fragments"]) for each in statuses
        ),
        "seconds": _differences(each["uptime_s"] for each in statuses),
        "peak_mb": peak_mb,
    }


def _differences(values: Iterable[float]) -> list[float]:
    return [round(later - earlier, 2) for earlier, later in pairwise(values)]


def _after(node: NodeProcess, step: int) -> JsonObject:
    def is_done(told: JsonObject) -> bool:
        return bool((told["learner"] or {}).get("step", 0) >= step)

    return node.until(f"step {step}", is_done, STEP_TIMEOUT_S)


def baseline_cost(first: Path, node_key: str, steps: int, rows: int) -> JsonObject:
    """For a process of its own."""
    from benchmarks.finetuning.sft_baseline import packing_trainer

    class Timing(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *_: object, **__: object) -> None:
            ends.append(time.monotonic())

    def counted_step(model: object, batch: Any, *others: object) -> object:
        tokens.append(int((batch["labels"][:, 1:] >= 0).sum()))
        return training_step(model, batch, *others)

    ends: list[float] = []
    tokens: list[int] = []
    signed = read_signed_spec(first)
    assert signed
    trainer = packing_trainer(signed.spec, first, node_key, 1 + math.ceil(steps / rows), rows)
    training_step, trainer.training_step = trainer.training_step, counted_step
    trainer.add_callback(Timing())
    trainer.train()
    return {"tokens": tokens[1:], "seconds": _differences(ends), "peak_mb": _peak_mb(os.getpid())}


def _peak_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024e-6


def measure(work: Path, steps: int, row_counts: list[int]) -> JsonObject:
    with Swarm(work, spec=None, launcher=EXECUTED) as swarm:
        ours, theirs = node_cost(swarm, steps), {}
        first, node_key = swarm.first.directory, ours.pop("peer_id")
        for rows in row_counts:
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as fresh:
                theirs[rows] = fresh.submit(baseline_cost, first, node_key, steps, rows).result()
        return {"node": ours, "sft": theirs, "spec": swarm.first.spec}


def _row(node: JsonObject, sft: JsonObject) -> list[str]:
    overall = [sum(each["tokens"]) / sum(each["seconds"]) for each in (node, sft)]
    medians = [median(map(truediv, each["tokens"], each["seconds"])) for each in (node, sft)]
    return [
        *(
            f"{ours:.1f} / {theirs:.1f} = {ours / theirs:.2f}"
            for ours, theirs in (overall, medians)
        ),
        f"{node['peak_mb']:.0f} / {sft['peak_mb']:.0f} = {node['peak_mb'] / sft['peak_mb']:.2f}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data")
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--rows", type=int, nargs="+", default=ROWS, help="in SFTTrainer's step")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    data = data_of([arguments.data], None)
    draft = pretrained_draft("cost", arguments.model, data, AdapterSpec(), None)
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
        write_draft(Path(work) / "run.toml", draft)
        found = measure(Path(work), arguments.steps, arguments.rows)
    settings = {"spec": found.pop("spec"), "steps": arguments.steps}
    rows = [[count, *_row(found["node"], sft)] for count, sft in found["sft"].items()]
    columns = ["SFTTrainer's rows", "answer tokens/s, node / SFTTrainer", "in the median step"]
    report = table([*columns, "peak MB, learner / SFTTrainer"], rows)
    name = Path(arguments.model).name.replace(".", "_")
    output = OUTPUT if arguments.model == CHAT_MODEL else Path(f"{OUTPUT}_{name}")
    words = f"{report}\n\nThe node chose {found['node']['fit']}."
    write(output, found | {"machine": machine()}, words, settings)


if __name__ == "__main__":
    main()
