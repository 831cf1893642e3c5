"""What generating in bf16 brings on one core, against the exact float32 of the same engine.

    python -m benchmarks.rollouts.precision CHECKPOINT_DIR 1 8 [--rounds 2]

The dialogues are one epoch of `workload.py`'s, with so many at once, and without drafts, whose luck
differs with the tokens. The policy is the checkpoint with a new LoRA adapter, as a worker holds it:
in bf16 the base keeps the layout of its file. Variants run in turns. The figures are generated
tokens per second of process time, prompts included.
"""

import argparse
import copy
from dataclasses import replace
from pathlib import Path
from statistics import harmonic_mean

import torch

from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.rollouts.policies import pretrained
from benchmarks.rollouts.variants import with_engine
from benchmarks.rollouts.workload import Policy
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.hardware.accelerators import has_native_bf16
from p2pdiloco.models.presets import cast
from p2pdiloco.spec import AdapterSpec
from p2pdiloco_daemon.system.processes.allocator import limit_kernel_caches

OUTPUT = RESULTS / "rollout_precision"
EXACT, HALF = "exact float32", "bf16"


def measure(policy: Policy, loads: list[int], rounds: int) -> dict[int, dict[str, list[float]]]:
    add_adapter(policy.model, AdapterSpec(), seed=0)
    exact = replace(policy, workload=replace(policy.workload, epochs=1))
    half = replace(exact, model=copy.deepcopy(policy.model))
    cast(half.model, torch.bfloat16)
    rates: dict[int, dict[str, list[float]]] = {load: {EXACT: [], HALF: []} for load in loads}
    for load in loads * rounds:
        for name, each in ((EXACT, exact), (HALF, half)):
            outcome = with_engine(each, load, drafter=None, is_exact=name == EXACT)
            rates[load][name].append(outcome.rate)
    return rates


def report(name: str, rates: dict[int, dict[str, list[float]]]) -> str:
    rows = []
    for load, runs in rates.items():
        exact, half = harmonic_mean(runs[EXACT]), harmonic_mean(runs[HALF])
        rows.append([load, len(runs[HALF]), f"{exact:.1f}", f"{half:.1f}", f"{half / exact:.2f}"])
    cpu = "with" if has_native_bf16(torch.device("cpu")) else "without"
    head = f"{name} with LoRA, in tokens per second on one thread of a CPU {cpu} native bf16."
    return f"{head}\n\n{table(['at once', 'runs', EXACT, HALF, 'ratio'], rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkpoint", type=Path)
    parser.add_argument("loads", type=int, nargs="+")
    parser.add_argument("--rounds", type=int, default=2)
    arguments = parser.parse_args()
    limit_kernel_caches()
    torch.set_num_threads(1)
    policy = pretrained(arguments.checkpoint)
    rates = measure(policy, arguments.loads, arguments.rounds)
    result = {"machine": machine(), "tokens_per_s": rates}
    write(OUTPUT, result, report(policy.name, rates), {"options": arguments})


if __name__ == "__main__":
    main()
