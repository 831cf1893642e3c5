"""By how much does a training node slow down a ping that shares its uplink?

    python -m benchmarks.links.household [--mbit 5 20]

Three real daemons merge the 10 M model, each behind an uplink of that rate, with learners that add
noise in place of training. The bootstrap peer is not shaped. Each member's host pings it before
any node runs and then during training. The router holds 100 ms and 32 KiB before it drops packets.
"""

import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from signal import SIGINT

from benchmarks.harness.network.interface_watch import watching_interface
from benchmarks.harness.network.lab import Host, Lab, Rate, open_lab
from benchmarks.harness.reporting import machine, table, write
from benchmarks.links.options import common_parser, noise_run, working_directory
from benchmarks.links.swarm import Swarm, run_swarm
from p2pdiloco.spec import DEFAULTS, ModelSpec, RunSpec
from p2pdiloco_daemon.status.view import JsonObject

NUM_MEMBERS, STEP_S = 3, 0.5
PING_S, IDLE_S, HEAD_START_S = 0.05, 2.0, 15.0


@contextmanager
def pinging(hosts: Sequence[Host], target: Host) -> Iterator[list[float]]:
    """Yields a list that holds the round trips of all hosts, in ms, once the block has ended."""
    trips_ms: list[float] = []
    command = ("ping", "-n", "-i", str(PING_S), target.address)
    with tempfile.TemporaryFile("a+") as output:
        pings = [subprocess.Popen([*host.prefix, *command], stdout=output) for host in hosts]
        try:
            yield trips_ms
        finally:
            for ping in pings:
                ping.send_signal(SIGINT)
                ping.wait()
        output.seek(0)
        trips_ms += map(float, re.findall(r"time=([\d.]+) ms", output.read()))


def percentiles(trips_ms: Sequence[float]) -> JsonObject:
    cuts = statistics.quantiles(trips_ms, n=100)
    return {f"p{share}": round(cuts[share - 1], 1) for share in (50, 95, 99)}


def measure(draft: RunSpec, lab: Lab, directory: Path, mbit: float, seconds: float) -> JsonObject:
    async def script(swarm: Swarm) -> JsonObject:
        swarm.give_weights(hosts)
        await swarm.start(hosts, [STEP_S] * len(hosts))
        await swarm.run_until(HEAD_START_S)
        with ExitStack() as stack:
            watches = [stack.enter_context(watching_interface(host)) for host in hosts]
            trips_ms = stack.enter_context(pinging(hosts, first))
            await swarm.run_until(HEAD_START_S + seconds)
        sent = sum(w.samples[-1].sent_bytes - w.samples[0].sent_bytes for w in watches)
        merges = [e for m in swarm.members for e in m.probe.events("merge", swarm.started)]
        capacities = [s["traffic"]["upload_capacity_bytes_per_s"] for s in await swarm.statuses()]
        return {
            "training_ms": percentiles(trips_ms),
            "link_share": round(8 * sent / (len(hosts) * 1e6 * mbit * seconds), 2),
            "merges_per_min": round(60 * sum(e["at"] > HEAD_START_S for e in merges) / seconds),
            "measured_mbit": [round(8e-6 * (each or 0.0), 2) for each in capacities],
        }

    first = lab.public("first")
    hosts = [lab.public(f"home{i}", Rate(up=mbit)) for i in range(NUM_MEMBERS)]
    for host in hosts:
        host.send_single_packets()
    with pinging(hosts, first) as idle_ms:
        time.sleep(IDLE_S)
    _, result = run_swarm(draft, first, directory, script)
    return {"mbit": mbit, "idle_ms": percentiles(idle_ms), **result}


def report(result: JsonObject) -> str:
    columns = [
        "uplink, Mbit/s",
        "as measured",
        "idle median",
        "median",
        "95th percentile",
        "99th percentile",
        "share of the link used",
        "merges a minute",
    ]
    rows = [
        [
            f"{link['mbit']:g}",
            ", ".join(map(str, link["measured_mbit"])),
            link["idle_ms"]["p50"],
            *link["training_ms"].values(),
            link["link_share"],
            link["merges_per_min"],
        ]
        for link in result["links"]
    ]
    return (
        f"# A ping beside a training node\n\nRound trips in ms, of {NUM_MEMBERS} homes over "
        f"{result['seconds']:.0f} s. Load average {result['machine']['load_average']} on "
        f"{result['machine']['cpus']} cores.\n\n" + table(columns, rows)
    )


def main() -> None:
    parser = common_parser(__doc__, seconds=60)
    parser.add_argument("--mbit", type=float, nargs="+", default=[5.0, 20.0], help="the uplinks")
    options, links = parser.parse_args(), []
    small = RunSpec(name="household", model=ModelSpec(preset="small"), defaults=DEFAULTS)
    draft = noise_run(small, options.set)
    for mbit in options.mbit:
        with working_directory(f"household{mbit:g}", options.keep) as directory, open_lab() as lab:
            links.append(measure(draft, lab, directory, mbit, options.seconds))
    result = {"seconds": options.seconds, "links": links, "machine": machine()}
    write(options.output / "household", result, report(result), {"spec": draft, "options": options})


if __name__ == "__main__":
    main()
