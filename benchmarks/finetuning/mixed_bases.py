"""Does a member whose base is in 4 bits make the export worse?

    python -m benchmarks.finetuning.mixed_bases gsm8k-train.jsonl [ARM ...]

Two members teach SmolLM2-135M-Instruct the shortest problems of GSM8K with the default adapter and
rates, on the virtual clock. The final adapter is scored on the unquantized base, as an export
has it. An arm says how many of the two hold the base in 4 bits. If both do, it is also scored on
that base, as it would be in a run that fixed 4 bits for all.
"""

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from benchmarks.finetuning.mixed_bases_run import Job, Workload
from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL

OUTPUT = RESULTS / "mixed_bases"
WORKLOAD = Workload(CHAT_MODEL, problems=750, steps=50, batch_size=1, seed=1)
ARMS: dict[str, tuple[Precision, ...]] = {
    "none": ("float32", "float32"),
    "one": ("float32", "4bit"),
    "both": ("4bit", "4bit"),
}


def report(found: dict[str, dict[str, float]]) -> str:
    usual = found.get("none", {}).get("loss")
    rows = [
        [arm, base, loss, f"{loss / usual - 1:+.1%}" if usual else ""]
        for arm in ARMS
        for key, base in (("loss", "unquantized"), ("loss_in_4_bits", "in 4 bits"))
        if (loss := found.get(arm, {}).get(key))
    ]
    return table(["members in 4 bits", "base of the export", "held-out loss", "against none"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("arms", nargs="*", metavar="ARM", default=list(ARMS), help=", ".join(ARMS))
    parser.add_argument("--output", type=Path, default=OUTPUT)
    arguments = parser.parse_args()
    quiet_libraries()
    torch.set_num_threads(1)
    for arm in arguments.arms:
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
            job = Job(WORKLOAD, arguments.data, Path(scratch), ARMS[arm])
            spec, figures = job.virtual(job.swarm_draft({}))
        found = read_json(arguments.output) | {arm: figures}
        settings = {"spec": spec, "workload": WORKLOAD}
        write(arguments.output, found, report(found), settings, part=arm)


if __name__ == "__main__":
    main()
