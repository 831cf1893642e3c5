"""The arm of `benchmarks.finetuning.worth` with real daemons in network namespaces. Needs root."""

import asyncio
import os
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil

from benchmarks.finetuning.worth_runs import CELL, MEMBERS, loss_of, payload_scale
from benchmarks.harness import swarm as processes
from benchmarks.harness.convergence.adapter_cell import STEP_S
from benchmarks.harness.convergence.whole_run import TIME_SHARE_MAX
from benchmarks.harness.daemons import BootstrapProcess
from benchmarks.harness.network.lab import Host, Rate, open_lab
from benchmarks.links import figures
from benchmarks.links.options import working_directory
from benchmarks.links.peers import sent_bytes
from benchmarks.links.probe import Probe
from benchmarks.links.swarm import RECORDED, Swarm
from p2pdiloco.recipes.draft_text import draft_text
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.workflows.export.saved_models import current_model

OVERTIME_S = 300.0
"""Added to the longest time that a run may take, for the ends of short ones."""


def uplink_mbit_s(sized: RunSpec, step_s: float) -> float:
    """Returns the uplink that carries the cell's bits for each adapter value and step."""
    return CELL.uplink_mbit_s / payload_scale(sized) * STEP_S / step_s


def run_daemons(
    draft: RunSpec, steps: int, step_s: float, uplink: float, keep: Path | None
) -> tuple[RunSpec, dict[str, Any]]:
    """The time runs from the common start until the first member holds its final model."""
    with (
        working_directory("daemons", keep) as directory,
        open_lab() as lab,
        patch.dict(os.environ, HF_HUB_OFFLINE="1"),  # the lab has no way out
    ):
        first, *hosts = (lab.public(name, Rate(up=uplink)) for name in ("first", *MEMBERS))
        (directory / "run.toml").write_text(draft_text(draft))
        Probe(directory=directory, name="first", step_s=0.0).export()
        with processes.Swarm(directory, spec=None, machine=first, launcher=RECORDED) as daemons:
            swarm = Swarm(daemons)
            facts = asyncio.run(_train(swarm, daemons.first, hosts, steps, step_s))
        home = swarm.members[0].node.directory
        final, anchors = current_model(swarm.spec, home, newest=True)
        probes = [member.probe for member in swarm.members]
        seconds = probes[0].events("state", swarm.started)[-1]["at"]
        return swarm.spec, {
            "loss": loss_of(swarm.spec, home, anchors),
            "time_share": round(seconds / (steps * step_s), 3),
            "link_share": round(8 * facts.pop("sent_bytes") / (1e6 * uplink * seconds), 2),
            "merges": min(final.versions),
            "steps": [round(sum(e["paced_s"] for e in p.events("step")) / step_s) for p in probes],
            "pace_kept": figures.pace_kept(probes),
            **figures.pace(probes, seconds),
            **facts,
            "step_s": step_s,
            "uplink_mbit_s": round(uplink, 3),
        }


async def _train(
    swarm: Swarm, first: BootstrapProcess, hosts: list[Host], steps: int, step_s: float
) -> dict[str, Any]:
    """Members have the run's files beforehand, so that their links can be slow from the outset."""
    files = RunFiles.in_directory(first.directory).root
    for i, host in enumerate(hosts):
        first.invite = first.invite_for(host.name)  # members that share an invite count as one
        swarm.give_weights([host])
        theirs = RunFiles.in_directory(first.directory.with_name(host.name)).root
        await asyncio.to_thread(shutil.copytree, files, theirs)
        await swarm.join(host, step_s, trains=True, phase=i / len(hosts))
    await swarm.release()
    before = sent_bytes(hosts)
    await swarm.run_until(steps * step_s / 2)
    plan, cpu_share = (await swarm.members[0].status())["plan"], psutil.cpu_percent() / 100
    await swarm.run_to_its_end(TIME_SHARE_MAX * steps * step_s + OVERTIME_S)
    print(f"the members have left after {swarm.seconds:.0f} s", flush=True)
    return {
        "sent_bytes": sent_bytes(hosts) - before,
        "plan": plan,
        "cpu_share": round(cpu_share, 2),
    }
