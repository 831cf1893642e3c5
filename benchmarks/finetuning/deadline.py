"""Does `train --until` export the model on time when members come and go, and at what loss?

    python -m benchmarks.finetuning.deadline gsm8k-train.jsonl

Four unequal members fine-tune the toy of `benchmarks.convergence.adapter_cells` on the virtual
clock, with payloads and merges of the size of an 8 B model's adapter. The deadline is an hour
ahead, and the planned end is out of reach. The evaluation takes 5 minutes and the export 2, which
the deadline's keeper knows beforehand.

Each run is repeated without a deadline, with the same absences, and with the tokens that it has
merged as its `end.tokens`. Settings were chosen on seed 0.
"""

import argparse
import asyncio
import statistics
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from benchmarks.convergence.adapter_runs import CACHE, AdapterJob
from benchmarks.harness.convergence.adapter_cell import AdapterCell
from benchmarks.harness.convergence.adapter_swarm import swarm_of
from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER, install
from benchmarks.harness.deadline_run import VirtualOwner
from benchmarks.harness.reporting import RESULTS, commit, table, write
from benchmarks.harness.virtual_swarm import VirtualSwarm
from p2pdiloco.spec import EndSpec, RunSpec

DUE_S = 3600.0
RESULT_S = 300.0
EXPORT_S = 120.0
GROUP = AdapterCell(speeds=(1.0, 0.75, 0.5, 0.25), uplinks_mbit_s=(20, 40, 10, 5), slowness=12)
PLANNED_STEPS = 2400
"""About four times what the group can train before the deadline."""
CASES = {
    "the fastest leaves halfway": (GROUP, True),
    "the fastest comes halfway": (replace(GROUP, late=(DUE_S / 2 / GROUP.run_s, 0, 0, 0)), False),
}
"""Each group, and whether its first member is killed halfway."""


def run(job: AdapterJob, case: str, draft: RunSpec, has_deadline: bool) -> dict[str, Any]:
    cell, loses_fastest = CASES[case]
    spec, trainers = job.trainers(draft, [f"m{i}" for i in range(len(cell.speeds))])
    with swarm_of(cell, spec, trainers, job.payload_scale) as (nodes, members):

        async def scenario() -> dict[str, Any]:
            nodes.start(*members)
            async with asyncio.TaskGroup() as tasks:
                if loses_fastest:
                    tasks.create_task(_kill_halfway(nodes, members[0].name))
                facts = await (_with_deadline(nodes) if has_deadline else _without_deadline(nodes))
            install(trainers[0], [each.copy() for each in nodes.anchors(BOOTSTRAP_PEER)])
            merged = nodes.nodes[BOOTSTRAP_PEER].node.read.progress().tokens_merged
            return facts | {"tokens": merged}

        return nodes.play(scenario) | {"loss": job.loss(trainers[0])}


async def _kill_halfway(nodes: VirtualSwarm, name: str) -> None:
    await asyncio.sleep(DUE_S / 2)
    await nodes.kill(name)


async def _with_deadline(nodes: VirtualSwarm) -> dict[str, Any]:
    owner = VirtualOwner(nodes, DUE_S, RESULT_S, EXPORT_S)
    exported_s = await owner.export()
    return {
        "exported_s": round(exported_s),
        "amendments": len(owner.moves),
        "is_cut": owner.evaluated_s < RESULT_S,
    }


async def _without_deadline(nodes: VirtualSwarm) -> dict[str, Any]:
    await nodes.train(1.0)
    async with asyncio.timeout(2 * DUE_S):
        await nodes.shells[BOOTSTRAP_PEER].finished.wait()
    return {}


def measure(job: AdapterJob, case: str, seed: int) -> dict[str, Any]:
    draft = job.spec(PLANNED_STEPS, seed, {})
    timed = run(job, case, draft, has_deadline=True)
    known = draft.model_copy(update={"end": EndSpec(tokens=timed["tokens"])})
    return timed | {"planned": run(job, case, known, has_deadline=False)}


def report(runs: Mapping[str, Mapping[int, Mapping[str, Any]]]) -> str:
    rows = [
        (
            case,
            seed,
            f"{100 * (1 - each['exported_s'] / DUE_S):.1f} %",
            "cut short" if each["is_cut"] else "whole",
            each["amendments"],
            f"{each['loss']:.4f}",
            f"{each['planned']['loss']:.4f}",
        )
        for case, seeds in runs.items()
        for seed, each in seeds.items()
    ]
    head = ("case", "seed", "time to spare", "evaluation", "amendments", "loss", "if planned")
    gaps = [
        (case, statistics.mean(each["loss"] - each["planned"]["loss"] for each in seeds.values()))
        for case, seeds in runs.items()
    ]
    means = (f"Where {case}, the mean loss is {gap:+.4f} from that." for case, gap in gaps)
    return f"{table(head, rows)}\n\nThe last column knew its tokens beforehand. {' '.join(means)}"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("gsm8k", type=Path, help="GSM8K's training set as JSON lines")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    torch.set_num_threads(1)
    job = AdapterJob(options.gsm8k, CACHE)
    runs = {case: {seed: measure(job, case, seed) for seed in options.seeds} for case in CASES}
    text = (
        "# A deadline, with members that come and go\n\n"
        f"Command: `python -m benchmarks.finetuning.deadline gsm8k-train.jsonl`, at {commit()}. "
        f"Losses are held-out nats per byte.\n\n{report(runs)}"
    )
    write(options.output / "deadline", runs, text, {"seeds": options.seeds})


if __name__ == "__main__":
    main()
