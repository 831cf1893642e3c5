"""Real processes on the scarce links of `benchmarks.worth`: a race, and what daemons are worth.

    python -m benchmarks.links.scarce 4-at-250                      the race
    python -m benchmarks.links.scarce 4-at-250 --arms p2pdiloco     against the stored opponents
    python -m benchmarks.links.scarce 4-at-60 --arms p2pdiloco-whole

All arms share the cell's model, text, pace, uplinks and held-out set, and our inner optimizer with
its decay. They are stored separately:

    torchft           Streaming DiLoCo on all of the cell's tokens
    hivemind          blocking DiLoCo with 8 bits a value, on all of them; it needs 'numpy<2.4'
    p2pdiloco         daemons with today's defaults, in half of the better opponent's time
    p2pdiloco-whole   the same on all of the cell's tokens, which gives their worth

The better opponent has the lower loss after a charge for its time. Their outer settings are tuned
for that figure, on seed 0. With --seconds, every arm gets the tokens that fill so much time.
"""

import argparse
import asyncio
import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from importlib.metadata import version
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM

from benchmarks.convergence.worth_cells import CELLS, JOBS, TOKENS_S
from benchmarks.harness.network.lab import Host, Rate, open_lab
from benchmarks.harness.reporting import RESULTS, commit, machine, read_json, write
from benchmarks.links import figures, scarce_report
from benchmarks.links.hivemind_diloco import Schedule, run_on_hivemind
from benchmarks.links.options import common_parser, new_run, working_directory
from benchmarks.links.peers import sent_bytes
from benchmarks.links.scarce_report import OPPONENTS, OURS, WHOLE
from benchmarks.links.swarm import Swarm, run_swarm
from benchmarks.links.torchft_diloco import Streaming, train_on_torchft
from benchmarks.links.training import Workload
from benchmarks.worth import ladder_of
from p2pdiloco.planning.scaling import rate_factor
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import EndSpec, RunSpec
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

JOB = JOBS["text"]
SEED = 1
NUM_PEERS = 4
TRAINING_SHARE = 0.97
"""Of the time that our arm may take in the race. The rest is for its last merges."""
OVERTIME_S = 300.0
"""Daemons that have not ended so long after twice their time have failed."""

BATCH_SIZE = 8
"""The opponents' periods are tuned in steps of this size."""
STEP_S = BATCH_SIZE * JOB.example_tokens / TOKENS_S
TORCHFT = {
    "4-at-250": Streaming(56, 8, 6, alpha=0.0, outer_rate=1.05, outer_momentum=0.55),
    "4-at-5000": Streaming(10, 5, 1, alpha=0.0, outer_rate=0.8, outer_momentum=0.75),
}
HIVEMIND = {
    "4-at-250": Schedule(STEP_S, 50, 0, outer_rate=0.9, outer_momentum=0.6),
    "4-at-5000": Schedule(STEP_S, 15, 0, outer_rate=0.9, outer_momentum=0.6),
}


def measure(arm: str, training_s: float, options: argparse.Namespace) -> JsonObject:
    """Each peer has the tokens that it trains in `training_s`."""
    link = Rate(up=CELLS[options.cell].uplink_mbit_s)
    name = f"{options.cell}_{arm}"
    with working_directory(name, options.keep) as directory, open_lab() as lab:
        first, hosts = lab.public("first"), [lab.public(f"node{i}", link) for i in range(NUM_PEERS)]
        train = _train_opponent if arm in OPPONENTS else _train_daemons
        model, result = train(arm, training_s, options, first, hosts, directory)
    sent_bits, seconds = 8 * result.pop("sent_bytes"), result["seconds"]
    return {
        "loss": round(JOB.workload.score(model)["loss"], 4),
        "tokens": round(training_s * TOKENS_S),
        "time_share": round(seconds * TOKENS_S / JOB.tokens, 3),
        "link_share": round(sent_bits / (CELLS[options.cell].bits * TOKENS_S * seconds), 2),
        **result,
        "seed": options.seed,
        "settings": options.set,
    }


def opponents_draft(seed: int, settings: Sequence[str]) -> RunSpec:
    """A new run's inner settings are for one machine. The opponents get the rates that our members
    would use with their batch. Their fragments are their own affair."""
    draft = JOB.workload.draft(seed)
    inner = with_defaults(draft).inner
    factor = rate_factor(BATCH_SIZE // inner.batch_size, NUM_PEERS)
    scaled = [
        f"inner.batch_size={BATCH_SIZE}",
        f"inner.learning_rate={factor * inner.learning_rate:.3g}",
        f"inner.muon_learning_rate={factor * inner.muon_learning_rate:.3g}",
    ]
    return new_run(draft, [*scaled, "sync.num_fragments=1", *settings])


def _train_opponent(
    arm: str,
    training_s: float,
    options: argparse.Namespace,
    first: Host,
    hosts: list[Host],
    directory: Path,
) -> tuple[torch.nn.Module, JsonObject]:
    workload = Workload(opponents_draft(options.seed, options.set))
    steps, outer = round(training_s / STEP_S), json.loads(options.outer)
    if arm == "torchft":
        streaming = replace(TORCHFT[options.cell], **outer)
        finish = train_on_torchft(workload, first, hosts, streaming, STEP_S, steps, directory)
        outer = asdict(streaming)
    else:
        schedule = replace(HIVEMIND[options.cell], decays=True, bits=8, **outer)
        schedule = replace(schedule, outer_steps=steps // schedule.inner_steps)
        finish, outer = run_on_hivemind(workload, hosts, schedule, directory), asdict(schedule)
    return workload.model_after(finish.travel(0)), {
        "seconds": round(finish.seconds, 1),
        "sent_bytes": finish.sent_bytes,
        **figures.pace(finish.probes, finish.seconds),
        "pace_kept": figures.pace_kept(finish.probes),
        "replica_distance": finish.replica_distance(),
        "cpu_share": finish.cpu_share,
        "library": f"{arm} {version(arm)}",
        "outer": outer,
        "spec": workload.draft,
    }


def _train_daemons(
    arm: str,
    training_s: float,
    options: argparse.Namespace,
    first: Host,
    hosts: list[Host],
    directory: Path,
) -> tuple[torch.nn.Module, JsonObject]:
    """The time runs until the first member holds its final model, and its export is scored."""
    tree = JOB.workload.draft(options.seed).model_dump(exclude_unset=True)
    end = EndSpec(tokens=round(NUM_PEERS * training_s * TOKENS_S))
    draft = new_run(RunSpec(**tree, end=end), options.set)
    step_s = draft.inner.batch_size * JOB.example_tokens / TOKENS_S

    async def script(swarm: Swarm) -> JsonObject:
        await swarm.start(hosts, [step_s] * NUM_PEERS, trains=True)
        before = sent_bytes(hosts)
        await asyncio.sleep(training_s / 2)
        plan = (await swarm.members[0].status())["plan"]
        await swarm.run_to_its_end(2 * training_s + OVERTIME_S)
        return {"sent_bytes": sent_bytes(hosts) - before, "plan": plan}

    swarm, result = run_swarm(draft, first, directory, script)
    probes = [member.probe for member in swarm.members]
    last = probes[0].events("state", swarm.started)[-1]
    export_checkpoint(swarm.members[0].node.directory, directory / "export")
    return AutoModelForCausalLM.from_pretrained(directory / "export"), {
        "seconds": round(last["at"], 1),
        **figures.pace(probes, last["at"]),
        "pace_kept": figures.pace_kept(probes),
        "merges": last["version"],
        **result,
        "spec": draft,
    }


def _arguments() -> argparse.Namespace:
    parser = common_parser(__doc__, seconds=None)
    arms = (*OPPONENTS, OURS, WHOLE)
    parser.add_argument("cell", choices=("4-at-60", *TORCHFT))
    parser.add_argument("--arms", nargs="+", choices=arms, default=arms[:-1])
    parser.add_argument("--seed", type=int, default=SEED)
    parser.add_argument(
        "--outer", default="{}", metavar="JSON", help='of an opponent, as in {"inner_steps": 40}'
    )
    options = parser.parse_args()
    if options.cell not in TORCHFT and set(options.arms) != {WHOLE}:
        parser.error(f"no opponent is tuned for {options.cell}; give --arms {WHOLE}")
    return options


def main() -> None:
    options = _arguments()
    path = options.output / "scarce"
    for arm in options.arms:
        training_s = options.seconds or JOB.tokens / TOKENS_S
        if arm == OURS and not options.seconds:
            better = scarce_report.better_opponent(read_json(path).get(options.cell, {}))
            if better is None:
                raise SystemExit(f"{path}.json lacks an opponent; measure both, or give --seconds")
            training_s = TRAINING_SHARE * better["seconds"] / 2
        result = {"commit": commit()} | measure(arm, training_s, options) | machine()
        settings = {"spec": result.pop("spec"), "options": options}
        stored = read_json(path)
        stored.setdefault(options.cell, {})[arm] = result
        ladder = ladder_of(read_json(RESULTS / "worth"), "text")
        write(
            path, stored, scarce_report.report(stored, ladder), settings, f"{options.cell}, {arm}"
        )


if __name__ == "__main__":
    main()
