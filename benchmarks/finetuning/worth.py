"""How much faster than one tuned machine do four members fine-tune a real model with LoRA?

    python -m benchmarks.finetuning.worth gsm8k-train.jsonl alone --time 100 --rate 1e-3
    python -m benchmarks.finetuning.worth gsm8k-train.jsonl virtual --members 8 --steps 50
    python -m benchmarks.finetuning.worth gsm8k-train.jsonl daemons

This is the cell lora-4-at-20 of `benchmarks.worth`, with SmolLM2-135M on GSM8K in place of the toy.
The spec is what `p2pdiloco new` writes, with an end in tokens. A command runs one arm and stores
it, unless it is stored already:

    alone     one machine with our inner loop and linear decay; the best try of each --time counts
    virtual   the swarm, simulated: an update is charged what it is measured to cost here. In the
              time of a step, each of the five uplinks carries 20 Mbit, and payloads weigh as much
              as for an adapter of 21 M values
    daemons   real daemons in network namespaces, which needs root and two idle cores: a step takes
              --step-s, and the uplinks carry as many bits for each adapter value and step

The speed-up is one machine's time to the swarm's held-out loss, over the time to its final model.

So that a core can run all arms in an hour, a batch is one problem, where a new run has 4, and only
the 750 shortest problems are used. Of these, 64 are held out.
"""

import argparse
from collections.abc import Mapping
from dataclasses import asdict, fields, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.convergence.adapter_report import speed_up
from benchmarks.finetuning.worth_daemons import run_daemons, uplink_mbit_s
from benchmarks.finetuning.worth_runs import CELL, FIT, MEMBERS, Job, Workload
from benchmarks.harness.reporting import RESULTS, commit, read_json, table, write
from p2pdiloco.spec import InnerSpec, RunSpec
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.workflows.demo.options import CHAT_MODEL


def ladder_of(arms: Mapping[str, Any]) -> dict[int, float]:
    """Returns one machine's best loss by its time in steps."""
    tries = sorted((arm["time_in_steps"], arm["loss"]) for arm in arms.values() if _is_alone(arm))
    return {steps: min(loss for each, loss in tries if each == steps) for steps, _ in tries}


def report(stored: Mapping[str, Any]) -> str:
    return "\n\n".join(part for name, arms in stored.items() for part in _paragraphs(name, arms))


def _paragraphs(workload: str, arms: Mapping[str, Any]) -> list[str]:
    ladder = ladder_of(arms)
    swarms = [(name, *_figures(arm, ladder)) for name, arm in arms.items() if not _is_alone(arm)]
    alone = sorted(
        (arm["time_in_steps"], arm["rate"], arm["beta1"], _marked(arm, ladder), arm["commit"])
        for arm in filter(_is_alone, arms.values())
    )
    paces = [
        f"In {name}, a step was given {arm['step_s']:g} s and an uplink {arm['uplink_mbit_s']:g} "
        f"Mbit/s. The learners reached {arm['pace_kept']:.0%} of that pace."
        for name, arm in arms.items()
        if "pace_kept" in arm
    ]
    return [
        f"{workload}. Losses are held-out nats per answer token.",
        table(("swarm", "speed-up", "loss", "time", "merges", "commit"), swarms),
        *paces,
        table(("one machine's steps", "rate", "beta1", "loss", "commit"), alone),
    ]


def _figures(arm: Mapping[str, Any], ladder: Mapping[int, float]) -> list[object]:
    cell = replace(CELL, steps=arm["workload"]["steps"])
    gain = f"**{speed_up(arm, cell, ladder):.2f}**" if len(ladder) > 1 else ""
    if gain and not min(ladder.values()) <= arm["loss"] <= max(ladder.values()):
        gain += " (extrapolated)"
    return [gain, f"{arm['loss']:.4f}", f"{arm['time_share']:.2f}", arm["merges"], arm["commit"]]


def _marked(arm: Mapping[str, Any], ladder: Mapping[int, float]) -> str:
    loss = f"{arm['loss']:.4f}"
    return f"**{loss}**" if arm["loss"] == ladder[arm["time_in_steps"]] else loss


def _is_alone(arm: Mapping[str, Any]) -> bool:
    return "time_in_steps" in arm


def _names(workload: Workload, options: argparse.Namespace) -> tuple[str, str]:
    """Returns the keys under which the workload and its arm are stored."""
    group = (
        f"{Path(workload.model).name}, {workload.problems} problems, "
        f"batch {workload.batch_size}, seed {workload.seed}"
    )
    swarm = f"of {options.members} members, {workload.steps} steps each"
    arm = f"for {options.time}" if options.arm == "alone" else swarm
    tuned = [f"{key} {value:g}" for key in ("rate", "beta1") if (value := getattr(options, key))]
    return group, ", ".join([f"{options.arm} {arm}", *tuned])


def _measure(job: Job, options: argparse.Namespace) -> tuple[RunSpec, dict[str, Any]]:
    betas = options.beta1 and (options.beta1, InnerSpec().betas[1])
    given = {"inner.learning_rate": options.rate, "inner.betas": betas}
    settings = {key: value for key, value in given.items() if value}
    if options.arm == "alone":
        return job.alone(options.time, settings)
    if options.arm == "virtual":
        return job.virtual(job.swarm_draft(settings))
    draft = job.swarm_draft(settings | {"sync.wait_for": len(MEMBERS)})
    uplink = uplink_mbit_s(job.without_end.spec, options.step_s)
    return run_daemons(draft, options.steps, options.step_s, uplink, options.keep)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("data", type=Path)
    parser.add_argument("arm", choices=("alone", "virtual", "daemons"))
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument("--problems", type=int, default=750, help="use so many of the shortest")
    parser.add_argument("--steps", type=int, default=100, help="of each member")
    parser.add_argument("--members", type=int, default=len(MEMBERS), help="of the arm virtual")
    parser.add_argument("--batch-size", type=int, default=1)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--time", type=int, default=100, help="of one machine, in steps")
    parser.add_argument("--rate", type=float, help="in place of the spec's learning rate")
    parser.add_argument("--beta1", type=float, help="in place of the spec's")
    parser.add_argument("--step-s", type=float, default=4.0, help="the pace of real learners")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the daemons' logs")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    if options.members != len(MEMBERS) and options.arm != "virtual":
        parser.error("only the arm virtual takes --members")
    return options


def main() -> None:
    options = _arguments()
    workload = Workload(**{each.name: getattr(options, each.name) for each in fields(Workload)})
    path, (group, arm) = options.output / "finetune_worth", _names(workload, options)
    if arm in read_json(path).get(group, {}):
        print(f"{arm} is stored already\n\n{report(read_json(path))}")
        return
    quiet_libraries()
    torch.set_num_threads(1)
    stamp = {"commit": commit(), "workload": asdict(workload)}
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
        job = Job(workload, options.data, Path(scratch), (FIT.precision,) * options.members)
        spec, result = _measure(job, options)
    stored = read_json(path)
    stored.setdefault(group, {})[arm] = result | stamp
    spec = spec.model_copy(update={"data": spec.data.model_copy(update={"eval_paths": ()})})
    write(path, stored, report(stored), {"spec": spec}, f"{group}: {arm}")


if __name__ == "__main__":
    main()
