"""One node's speed and its learner's peak memory, beside `trl.SFTTrainer`. Needs Linux.

    python -m benchmarks.finetuning.cost gsm8k-train.jsonl

Both get the same batches, adapter, precision, micro-batch and checkpointing, and one thread. The
clock runs from the end of the first step to the end of the last; the node merges meanwhile.
"""

import argparse
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from transformers import TrainerCallback

from benchmarks.harness.daemons import NodeProcess, wait_until
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.swarm import Swarm
from p2pdiloco.models.fit import Fit
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.cli.drafts import data_of, pretrained_draft
from p2pdiloco_daemon.cli.new import write_draft
from p2pdiloco_daemon.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.view import JsonObject

OUTPUT = RESULTS / "finetune_cost"
STEPS = 9
FITS = {
    "micro-batch 1 (the node's own choice)": Fit("float32", 1),
    "micro-batch 4, checkpointing (as TRL's default)": Fit("float32", 4, True),
}


def node_cost(swarm: Swarm, name: str, fit: Fit) -> JsonObject:
    checkpointing = "on" if fit.gradient_checkpointing else "off"
    options = [
        f"--precision={fit.precision}",
        f"--micro-batch={fit.micro_batch_size}",
        f"--gradient-checkpointing={checkpointing}",
    ]
    node = swarm.join(name, *options)
    first, *_, last = [_after(node, step + 1) for step in range(STEPS)]
    peak_mb = _peak_mb(wait_until("the learner", node.learner).pid)
    node.leave()
    processed = last["tokens"]["processed"] - first["tokens"]["processed"]
    return {
        "peer_id": last["peer_id"],
        "tokens": processed // len(last["fragments"]),
        "seconds": last["uptime_s"] - first["uptime_s"],
        "peak_mb": peak_mb,
    }


def _after(node: NodeProcess, step: int) -> JsonObject:
    return node.until(f"step {step}", lambda told: (told["learner"] or {}).get("step", 0) >= step)


def baseline_cost(first: Path, node_key: str, fit: Fit) -> JsonObject:
    """For a process of its own."""
    from benchmarks.finetuning.sft_baseline import sft_trainer

    class Timing(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *_: object, **__: object) -> None:
            ends.append(time.monotonic())

    ends: list[float] = []
    signed = read_signed_spec(first)
    assert signed
    trainer = sft_trainer(signed.spec, first, node_key, STEPS, fit)
    trainer.add_callback(Timing())
    trainer.train()
    return {"seconds": ends[-1] - ends[0], "peak_mb": _peak_mb(os.getpid())}


def _peak_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024e-6


def measure(work: Path) -> JsonObject:
    found = {}
    with Swarm(work, spec=None, launcher=EXECUTED) as swarm:
        for index, (name, fit) in enumerate(FITS.items()):
            ours = node_cost(swarm, f"node-{index}", fit)
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as fresh:
                theirs = fresh.submit(
                    baseline_cost, swarm.first.directory, ours.pop("peer_id"), fit
                )
                found[name] = {"node": ours, "sft": theirs.result()}
        return found | {"spec": swarm.first.spec}


def _row(node: JsonObject, sft: JsonObject) -> list[str]:
    ours, theirs = node["tokens"] / node["seconds"], node["tokens"] / sft["seconds"]
    return [
        f"{ours:.1f} / {theirs:.1f} = {ours / theirs:.2f}",
        f"{node['peak_mb']:.0f} / {sft['peak_mb']:.0f} = {node['peak_mb'] / sft['peak_mb']:.2f}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data")
    parser.add_argument("--model", default=CHAT_MODEL)
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    data = data_of([arguments.data], None)
    draft = pretrained_draft("cost", arguments.model, data, AdapterSpec(), None)
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as work:
        write_draft(Path(work) / "run.toml", draft)
        found = measure(Path(work))
    settings = {"spec": found.pop("spec"), "fits": FITS, "steps": STEPS}
    rows = [[name, *_row(**costs)] for name, costs in found.items()]
    columns = ["setting", "answer tokens/s, node / SFTTrainer", "peak MB, learner / SFTTrainer"]
    write(OUTPUT, found | {"machine": machine()}, table(columns, rows), settings)


if __name__ == "__main__":
    main()
