"""Does the interface of a node with `limit --upload 2mbit` stay below that, while merges go on?

    python -m benchmarks.links.capped

Two real daemons, `home` and `town`, merge the 10 M model over links of 100 Mbit/s, with learners
that add noise in place of training. In each of three turns a newcomer joins and fetches the model:
first nobody is capped, then `home` and the newcomer, then all three. Interfaces are sampled from
the moment at which `limit` returns, and count the headers of every packet.
"""

import asyncio
import time
from asyncio.subprocess import DEVNULL
from collections.abc import Collection
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness.reporting import machine, table, write
from benchmarks.lab import Host, Lab, Rate, open_lab
from benchmarks.links.interface_watch import watching_interface
from benchmarks.links.options import common_parser, noise_run, working_directory
from benchmarks.links.swarm import Member, Swarm, run_swarm
from p2pdiloco.bandwidth.upload_cap import WINDOW_S
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

CAP, CAP_FLAGS = 2e6 / 8, ("--upload", "2mbit")
LINK = Rate(up=100, down=100)
STEP_S = 1.0
HEAD_START_S = 15.0
ROLES = ("home", "town", "newcomer")
TURNS = {"nobody": (), "home and the newcomer": ("home", "newcomer"), "all": ROLES}


async def measure_turn(
    swarm: Swarm, host: Host, capped: Collection[str], seconds: float
) -> JsonObject:
    home, town = swarm.members
    for member in (home, town):
        if member.host.name in capped:
            await _limit(member)
    with ExitStack() as stack:
        hosts = home.host, town.host, host
        watches = [stack.enter_context(watching_interface(each)) for each in hosts]
        started, before = time.monotonic(), (await home.status())["tokens"]
        newcomer = await swarm.join(host, STEP_S, flags=CAP_FLAGS if "newcomer" in capped else ())
        await asyncio.sleep(started + seconds - time.monotonic())
        after = (await home.status())["tokens"]
    merges = [
        sum(0 < merge["at"] <= seconds for merge in member.probe.events("merge", started))
        for member in swarm.members
    ]
    ready = newcomer.probe.events("ready", started)
    await swarm.statuses()
    for member in swarm.members:
        member.require_running()
    swarm.members.pop().node.leave()
    merged, made = (after[key] - before[key] for key in ("merged", "processed"))
    return {
        "peak_of_cap": {
            role: round(watch.peak_bytes_per_s(WINDOW_S) / CAP, 3)
            for role, watch in zip(ROLES, watches, strict=True)
        },
        "merges_per_min": round(60 * sum(merges) / seconds, 1),
        "merges_by_synchronizer": dict(zip(ROLES, merges, strict=True)),
        "home_tokens": {"merged": merged, "processed": made},
        "first_step_s": round(ready[0]["at"], 1) if ready else None,
    }


def report(result: JsonObject) -> str:
    rows = [
        [
            name,
            *(f"{turn['peak_of_cap'][role]:.2f}" for role in ROLES),
            turn["merges_per_min"],
            f"{turn['home_tokens']['merged'] / turn['home_tokens']['processed']:.2f}",
            turn["first_step_s"] or "not yet",
        ]
        for name, turn in result["turns"].items()
    ]
    columns = [
        "capped",
        *ROLES,
        "merges a minute",
        "share of home's tokens merged",
        "newcomer ready, s",
    ]
    return (
        f"# An upload cap of 2 Mbit/s\n\nThe columns of the nodes give the most that each "
        f"interface sent in any {WINDOW_S:.0f} s, as a ratio of the cap. Each turn takes "
        f"{result['seconds']:.0f} s. Load average {result['machine']['load_average']} on "
        f"{result['machine']['cpus']} cores.\n\n" + table(columns, rows)
    )


def measure(draft: RunSpec, lab: Lab, directory: Path, seconds: float) -> JsonObject:
    def new_host(name: str) -> Host:
        host = lab.public(name, LINK)
        host.send_single_packets()
        return host

    async def script(swarm: Swarm) -> JsonObject:
        swarm.give_weights(hosts)
        await swarm.start(hosts, [STEP_S] * len(hosts))
        await swarm.run_until(HEAD_START_S)
        return {
            name: await measure_turn(swarm, new_host(f"newcomer{number}"), capped, seconds)
            for number, (name, capped) in enumerate(TURNS.items())
        }

    hosts = [new_host("home"), new_host("town")]
    _, turns = run_swarm(draft, lab.public("first", LINK), directory, script)
    return {"seconds": seconds, "turns": turns, "machine": machine()}


async def _limit(member: Member) -> None:
    command = cli_command("limit", *CAP_FLAGS)
    where = ("--dir", str(member.node.directory))
    process = await asyncio.create_subprocess_exec(
        *member.host.prefix, *command, *where, stdout=DEVNULL
    )
    if await process.wait():
        raise RuntimeError(f"{member.host.name} cannot be limited")


def main() -> None:
    options = common_parser(__doc__, seconds=90).parse_args()
    draft = noise_run(RunSpec(name="capped", model=ModelSpec(preset="small")), options.set)
    with working_directory("capped", options.keep) as directory, open_lab() as lab:
        result = measure(draft, lab, directory, options.seconds)
    write(
        options.output / "upload_cap", result, report(result), {"spec": draft, "options": options}
    )


if __name__ == "__main__":
    main()
