"""What does `join --follow` cost between runs, and how soon does it enter the next?

    python -m benchmarks.node.follower [--runs 10] [--minutes 10]       (as root; 20 minutes)

An owner and a friend behind NATs meet at stand-in relays, and do short runs on one random base of
103 MB. The friend types one command. From the second run on, the time is taken from the writing of
the owner's signed spec until the friend's page counts a step. After the last run the owner is off,
and the friend's processes and her network interface are watched.
"""

import argparse
import os
import statistics
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest.mock import patch

import psutil

from benchmarks.harness.daemons import PagedDaemon
from benchmarks.harness.friends import Home, invites_of, until_exported, until_waiting
from benchmarks.harness.network.lab import Host, interface_bytes, open_lab
from benchmarks.harness.network.stand_in_relay import running_stand_in
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.node.merges import write_inputs
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.storage.node_directory import open_directory

NUM_CHATS = 16
SAMPLE_S = 2.0


def measure(root: Path, num_runs: int, wait_s: float) -> JsonObject:
    write_inputs(root)
    data = root / "chats.jsonl"
    data.write_text("".join(data.read_text().splitlines(keepends=True)[:NUM_CHATS]))
    words = [str(root / "run.toml"), f"--model={root}/base", f"--data={data}", "--epochs=1"]
    words += ["--invite=anna", "--wait-for=2", "--no-evaluate"]
    with open_lab() as lab, ExitStack() as stack:
        relays = stack.enter_context(running_stand_in(lab.public("relay")))
        stack.enter_context(patch.dict(os.environ, {RELAYS_VARIABLE: ",".join(relays.urls)}))
        owner = Home(root / "owner", stack, lab.behind_nat("owner"))
        host = lab.behind_nat("anna")
        home = Home(root / "anna", stack, host)
        run = owner.train(*words)
        anna = home.join(invites_of(run)["anna"], "--follow")
        starts_s = []
        for seed in range(1, num_runs):
            until_exported(run)
            until_waiting(anna)
            run = owner.train(*words, f"--seed={100 + seed}")
            starts_s.append(_time_to_first_step(run, anna))
        until_exported(run)
        until_waiting(anna)
        return {
            "first_step_s": starts_s,
            "num_nodes": len(home.nodes),
            "base_bytes": (root / "base" / "model.safetensors").stat().st_size,
            "adapter_bytes": _adapter_bytes(home.nodes[0]),
            "disk_bytes": _disk_bytes(home.folder / "home"),
            **_cost_of_waiting(anna, host, wait_s),
        }


def _time_to_first_step(owner: PagedDaemon, follower: PagedDaemon) -> float:
    owner.line_starting("reached at ")
    owners = owner.get()
    signed_at = Path(owners["directory"], "run.spec").stat().st_mtime
    follower.until(
        "a step", lambda s: s["run"]["id"] == owners["run"]["id"] and s["learner"]["step"]
    )
    return round(time.time() - signed_at, 1)


def _cost_of_waiting(follower: PagedDaemon, host: Host, wait_s: float) -> JsonObject:
    """Watches without asking the page. The CPU time includes children that have ended."""
    daemon = follower.daemon()
    with host.open_counters() as counters:
        began_at = time.monotonic()
        cpu_before_s = _cpu_s(daemon)
        bytes_before = sum(interface_bytes(counters))
        memory = []
        while time.monotonic() < began_at + wait_s:
            time.sleep(SAMPLE_S)
            with suppress(psutil.Error):  # The tunnel is being replaced.
                infos = [each.memory_full_info() for each in (daemon, *daemon.children(True))]
                memory.append((sum(i.pss for i in infos), sum(i.rss for i in infos)))
        took_s = time.monotonic() - began_at
        return {
            "waiting_pss_bytes": max(pss for pss, _ in memory),
            "waiting_rss_bytes": max(rss for _, rss in memory),
            "waiting_cores": round((_cpu_s(daemon) - cpu_before_s) / took_s, 4),
            "waiting_bytes_per_s": round((sum(interface_bytes(counters)) - bytes_before) / took_s),
            "has_torch": any("libtorch" in each.path for each in daemon.memory_maps()),
        }


def _cpu_s(daemon: psutil.Process) -> float:
    return sum(sum(each.cpu_times()[:4]) for each in (daemon, *daemon.children(True)))


def _disk_bytes(folder: Path) -> int:
    """Returns the space that the files take, counting hard links once."""
    found = (path.lstat() for path in folder.rglob("*"))
    return 512 * sum({each.st_ino: each.st_blocks for each in found}.values())


def _adapter_bytes(node: Path) -> int:
    """Returns the size of the run's adapter in float32."""
    signed = open_directory(node, None).spec()
    assert signed and signed.spec.genesis
    return 4 * signed.spec.genesis.num_parameters


def main() -> None:
    parser = argparse.ArgumentParser(description="The cost of `join --follow` between runs.")
    parser.add_argument("--runs", type=int, default=10, help="at least 2")
    parser.add_argument("--minutes", type=float, default=10.0, help="of the wait at the end")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="follower-") as root:
        result = measure(Path(root), options.runs, 60 * options.minutes) | machine()
    starts_s = result["first_step_s"]
    beyond_base = (result["disk_bytes"] - result["base_bytes"]) / result["num_nodes"]
    rows = [
        ("From signing to the first step, median", f"{statistics.median(starts_s):.0f} s"),
        ("The longest", f"{max(starts_s):.0f} s"),
        ("Waiting: peak PSS", f"{result['waiting_pss_bytes'] / 1e6:.0f} MB"),
        ("Waiting: peak of the summed RSS", f"{result['waiting_rss_bytes'] / 1e6:.0f} MB"),
        ("Waiting: share of a core", f"{result['waiting_cores']:.2%}"),
        ("Waiting: sent and received", f"{result['waiting_bytes_per_s']} B/s"),
        (f"Disk after {result['num_nodes']} runs", f"{result['disk_bytes'] / 1e6:.0f} MB"),
        ("Of that, the base", f"{result['base_bytes'] / 1e6:.0f} MB"),
        ("Each run, in adapters", f"{beyond_base / result['adapter_bytes']:.1f}"),
    ]
    write(options.output / "follower", result, table(["Figure", ""], rows), {"options": options})


if __name__ == "__main__":
    main()
