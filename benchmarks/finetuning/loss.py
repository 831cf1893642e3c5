"""The README's four commands with three members, beside `trl.SFTTrainer`. Needs root.

    python -m benchmarks.finetuning.loss gsm8k-train.jsonl

Each member is a network namespace behind a NAT with a 5 Mbit/s uplink, an empty home and no hub.
The owner's file is deleted before anybody joins. One SFTTrainer with the same settings is scored
after as many steps as a member made, and after as many as all of them made together.
"""

import argparse
import asyncio
import json
import shutil
import subprocess
import time
import urllib.request
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from transformers import AutoModelForCausalLM, TrainerCallback, TrainerState

from benchmarks.finetuning.sft_baseline import held_out_loss, sft_trainer
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.signed_run import signed_spec
from benchmarks.lab import Host, Lab, Rate, open_lab
from p2pdiloco.models.fit import Fit
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.demo.processes import Home, NodeProcess, bootstrap_peer, end, start_node
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

OUTPUT = RESULTS / "finetune"
MEMBERS = 3
MEMBER_LINK = Rate(up=5, down=50)
OWNER_LINK = Rate(up=100, down=100)
PORT = 8700
TIMEOUT_S = 7200


def command(*arguments: object) -> None:
    subprocess.run(cli_command(*map(str, arguments)), check=True)


async def train(lab: Lab, work: Path, data: Path, steps: int) -> JsonObject:
    """Runs the swarm until its members have made `steps` on average."""
    owner = Home("0.0.0.0", (*lab.public("owner", OWNER_LINK).prefix, "env", "HF_HUB_OFFLINE=1"))
    hosts = [lab.behind_nat(f"member-{index}", MEMBER_LINK) for index in range(MEMBERS)]
    nodes: list[NodeProcess] = []
    async with bootstrap_peer(
        work / "run.toml", work / "first", work / "first.log", owner
    ) as invite:
        await asyncio.to_thread(data.unlink)
        try:
            for host in hosts:
                empty = (f"{name}={work / host.name}-home" for name in ("HOME", "HF_HOME"))
                home = Home("0.0.0.0", (*host.prefix, "env", *empty))
                nodes.append(await start_node(work / host.name, PORT, invite, home))
            async with asyncio.timeout(TIMEOUT_S):
                return await _watch(hosts, nodes, steps)
        finally:
            await end(nodes)


async def _watch(hosts: list[Host], nodes: list[NodeProcess], steps: int) -> JsonObject:
    started, first_step_s = time.monotonic(), None
    while not any(node.end for node in nodes):
        await asyncio.sleep(2)
        with suppress(OSError):  # still starting
            told = [await asyncio.to_thread(host.call, _status) for host in hosts]
            made = [(status["learner"] or {}).get("step", 0) for status in told]
            if all(made):
                first_step_s = first_step_s or time.monotonic() - started
            if sum(made) >= MEMBERS * steps:
                return {
                    "steps": made,
                    "first_step_s": first_step_s,
                    "total_s": time.monotonic() - started,
                    "tokens": [status["tokens"] for status in told],
                    "traffic": [status["traffic"]["by_kind"] for status in told],
                }
    raise RuntimeError(f"a member has ended: {[node.end for node in nodes]}")


def _status() -> JsonObject:
    with urllib.request.urlopen(f"http://127.0.0.1:{PORT}/api/status", timeout=10) as answer:
        return dict(json.load(answer))


def baseline(first: Path, marks: tuple[int, int]) -> list[float]:
    """SFTTrainer's held-out loss after each of these numbers of steps."""
    losses = []
    trainer = sft_trainer(signed_spec(first), first, "baseline", marks[-1], Fit("float32", 1))

    class Scoring(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, _a: object, state: TrainerState, _c: object, **_: object) -> None:
            if state.global_step in marks:
                losses.append(held_out_loss(trainer.model, first))
                print(f"SFTTrainer after {state.global_step} steps: {losses[-1]:.4f}", flush=True)

    trainer.add_callback(Scoring())
    trainer.train()
    return losses


def measure(work: Path, model: str, data: Path, steps: int) -> JsonObject:
    original = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    copy, first = Path(shutil.copy(data, work)), work / "first"
    command("new", work / "run.toml", "--model", model, "--data", copy, "--adapter", "lora")
    command("check", work / "run.toml")  # fills the hub's cache: the lab has no way out
    with open_lab() as lab:
        found = asyncio.run(train(lab, work, copy, steps))
    command("export", work / "my-model", "--from", work / "member-0")
    found["swarm"] = held_out_loss(AutoModelForCausalLM.from_pretrained(work / "my-model"), first)
    print(json.dumps(found), flush=True)
    found["marks"] = (round(sum(found["steps"]) / MEMBERS), sum(found["steps"]))
    found["sft"] = baseline(first, found["marks"])
    return found | {"start": held_out_loss(original, first), "machine": machine()}


def report(found: JsonObject) -> str:
    losses = {
        "the checkpoint": found["start"],
        f"the swarm's export, steps {found['steps']}": found["swarm"],
        f"SFTTrainer, {found['marks'][0]} steps": found["sft"][0],
        f"SFTTrainer, {found['marks'][1]} steps": found["sft"][1],
    }
    rows = [[name, f"{loss:.4f}", f"{found['swarm'] / loss:.3f}"] for name, loss in losses.items()]
    merged, pending, processed = (
        sum(ledger[fate] for ledger in found["tokens"])
        for fate in ("merged", "pending", "processed")
    )
    return (
        f"{table(['model', 'held-out nats per answer token', 'swarm / this'], rows)}\n\n"
        f"Of the tokens {merged / processed:.0%} were merged and {pending / processed:.0%} pending."
        f" All members had made a step after {found['first_step_s']:.0f} s."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default=CHAT_MODEL)
    parser.add_argument("--steps", type=int, default=60, help="of each member")
    parser.add_argument("--keep", type=Path, help="a new directory for the logs and the export")
    arguments = parser.parse_args()
    with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
        work = (arguments.keep or Path(scratch) / "run").absolute()
        work.mkdir()
        found = measure(work, arguments.model, arguments.data, arguments.steps)
        settings = {"spec": signed_spec(work / "first"), "options": arguments}
    write(OUTPUT, found, report(found), settings)


if __name__ == "__main__":
    main()
