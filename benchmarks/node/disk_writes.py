"""The bytes that a node writes to its disk in a day, when all weights of 135 M are trained.

    python -m benchmarks.node.disk_writes [--minutes 30] [--members 2] [--upload 20mbit]

A bootstrap peer and real members follow a run with the defaults of 0.3.0. Their learners sleep
through each step and add noise, and write a checkpoint of the size of Adam's moments. The count is
the kernel's, for the whole process tree of each daemon. It starts once every member trains, so it
leaves out the download, and it leaves out the save with which a daemon ends. Linux only.

Large files are written about once an hour, so a short run sees only some of them. The table also
has that last save, which is all that was put off.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.harness.daemons import Daemon, NodeProcess
from benchmarks.harness.launchers import EXECUTED, Executed
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.swarm import Swarm
from p2pdiloco.spec import ModelSpec, RunSpec
from p2pdiloco_daemon.owner.drafting.spec_file import write_draft
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.write_budget import DAY_S
from p2pdiloco_daemon.system.disk_writes import tree_written_bytes
from p2pdiloco_daemon.system.sensors import tree_bytes

PACED = Executed((sys.executable, "-m", "benchmarks.harness.paced_node"))
SAMPLE_S = 10.0
IN_MEMORY = ("tmpfs", "ramfs")
MODEL = ModelSpec(
    config={
        "model_type": "llama",
        "vocab_size": 49152,
        "hidden_size": 576,
        "intermediate_size": 1536,
        "num_hidden_layers": 30,
        "num_attention_heads": 9,
        "num_key_value_heads": 3,
        "tie_word_embeddings": True,
    }
)
"""The shape of SmolLM2-135M."""


def measure(root: Path, options: argparse.Namespace) -> tuple[RunSpec, dict[str, JsonObject]]:
    write_draft(root / "run.toml", RunSpec(name="disk-writes", model=MODEL))
    with Swarm(root, spec=None, launcher=EXECUTED, evaluates=True) as swarm:
        flags = ("--device", "cpu", "--upload", options.upload)
        nodes = [swarm.join(f"member{i}", *flags, launcher=PACED) for i in range(options.members)]
        swarm.wait_until_together()
        return swarm.first.spec, _watch([*nodes, swarm.first], 60 * options.minutes)


def _watch(daemons: list[Daemon], seconds: float) -> dict[str, JsonObject]:
    started, before = time.monotonic(), [_counters(daemon) for daemon in daemons]
    peaks = [0] * len(daemons)
    while (left_s := started + seconds - time.monotonic()) > 0:
        time.sleep(min(SAMPLE_S, left_s))
        for index, daemon in enumerate(daemons):
            if not daemon.is_alive:
                raise RuntimeError(f"{daemon.name} has ended:\n{daemon.words()}")
            peaks[index] = max(peaks[index], tree_bytes(daemon.process.pid))
    seconds, found = time.monotonic() - started, {}
    for daemon, first, peak in zip(daemons, before, peaks, strict=True):
        counted = {key: value - first[key] for key, value in _counters(daemon).items()}
        found[daemon.name] = counted | {"seconds": seconds, "peak_memory_bytes": peak}
        if isinstance(daemon, NodeProcess):
            found[daemon.name]["checkpoint"] = daemon.get()["checkpoint"]
    for daemon in daemons:
        found[daemon.name]["written_at_exit_bytes"] = _written_at_exit(daemon)
    return found


def _counters(daemon: Daemon) -> JsonObject:
    leader = daemon.daemon()
    cpu_s = sum(sum(each.cpu_times()[:4]) for each in (leader, *leader.children(recursive=True)))
    counters = {"written_bytes": tree_written_bytes(leader.pid), "cpu_s": cpu_s}
    if isinstance(daemon, NodeProcess):
        counters["merges"] = daemon.get()["merges_total"]
    return counters


def _written_at_exit(daemon: Daemon) -> int:
    """Stops the daemon. The kernel adds its count to that of this process."""
    before = tree_written_bytes(daemon.process.pid) or 0
    ours = psutil.Process().io_counters().write_bytes
    cancelled = _cancelled_bytes()
    daemon.leave()
    total = psutil.Process().io_counters().write_bytes - ours - (_cancelled_bytes() - cancelled)
    return int(total - before)


def _cancelled_bytes() -> int:
    return int(Path("/proc/self/io").read_text().partition("cancelled_write_bytes:")[2].split()[0])


def _file_system(folder: Path) -> str:
    mounts = [m for m in psutil.disk_partitions(all=True) if folder.is_relative_to(m.mountpoint)]
    return str(max(reversed(mounts), key=lambda mount: len(mount.mountpoint)).fstype)


def report(result: JsonObject, options: argparse.Namespace) -> str:
    columns = ["", "written, MB", "GB a day", "at exit, MB", "merges", "CPU", "peak memory, GB"]
    rows = [
        [
            "bootstrap peer" if name == "boot" else name,
            f"{each['written_bytes'] / 1e6:,.0f}",
            f"{_per_day(each) / 1e9:,.1f}",
            f"{each['written_at_exit_bytes'] / 1e6:,.0f}",
            each.get("merges", "-"),
            f"{each['cpu_s'] / each['seconds']:.0%}",
            f"{each['peak_memory_bytes'] / 1e9:.1f}",
        ]
        for name, each in result["daemons"].items()
    ]
    return (
        f"All weights of {result['num_parameters'] / 1e6:.1f} M parameters for "
        f"{options.minutes:g} minutes, with uplinks of {options.upload}, on "
        f"{result['file_system']}; {result['cpus']} cores, load average {result['load_average']}."
        f"\n\n{table(columns, rows)}"
    )


def _per_day(figures: JsonObject) -> float:
    return float(figures["written_bytes"] * DAY_S / figures["seconds"])


def main() -> None:
    parser = argparse.ArgumentParser(description="The bytes that a node writes in a day.")
    parser.add_argument("--minutes", type=float, default=30.0, help="how long to measure")
    parser.add_argument("--members", type=int, default=2)
    parser.add_argument("--upload", default="20mbit", help="each member's uplink")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a folder on a disk")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    if (file_system := _file_system(options.dir.resolve())) in IN_MEMORY:
        parser.error(f"{options.dir} is a {file_system}; name a folder on a disk with --dir")
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir=options.dir) as name:
        spec, daemons = measure(Path(name), options)
    assert spec.genesis
    result = machine() | {
        "file_system": file_system,
        "num_parameters": spec.genesis.num_parameters,
        "daemons": daemons,
    }
    settings = {"spec": spec, "options": options}
    write(options.output / "disk_writes", result, report(result, options), settings)


if __name__ == "__main__":
    main()
