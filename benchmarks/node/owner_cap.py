"""Does `train --upload` hold for the owner's whole machine, and how much of it do friends get?

    python -m benchmarks.node.owner_cap [--mbit 20]       (as root; under 3 minutes)

Three homes behind NATs meet at stand-in relays. Two friends fetch a base of 103 MB through direct
tunnels from the owner's node. The owner's interface is watched from before `train` starts until
both have the base. The download is timed from its first megabyte until one friend is done, since
the other could then fetch from that one.
"""

import argparse
import os
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from benchmarks.harness.daemons import NodeProcess, PagedDaemon, wait_until
from benchmarks.harness.network.interface_watch import watching_interface
from benchmarks.harness.network.lab import open_lab
from benchmarks.harness.network.stand_in_relay import running_stand_in
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.node.merges import write_inputs
from p2pdiloco.bandwidth.upload_cap import WINDOW_S
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE
from p2pdiloco_daemon.status.view import JsonObject

FRIENDS = ("ann", "bob")
BEGUN_BYTES = 1_000_000
DOWNLOAD_SHARE_MIN = 0.7


def measure(root: Path, mbit: float) -> JsonObject:
    write_inputs(root)
    base_bytes = (root / "base" / "model.safetensors").stat().st_size
    words = [
        *("train", str(root / "run.toml"), f"--model={root}/base", f"--data={root}/chats.jsonl"),
        *("--wait-for=3", "--no-evaluate", f"--upload={mbit:g}mbit"),
    ]
    with open_lab() as lab, ExitStack() as stack:
        relays = stack.enter_context(running_stand_in(lab.public("relay")))
        stack.enter_context(patch.dict(os.environ, {RELAYS_VARIABLE: ",".join(relays.urls)}))
        home = lab.behind_nat("owner")
        home.send_single_packets()
        watch = stack.enter_context(watching_interface(home))
        owner = PagedDaemon(root / "owner", words, home)
        stack.callback(owner.end)
        invite = owner.line_starting(PREFIX)
        owner.until("its node", lambda status: any(each["ready"] for each in status["members"]))
        friends = []
        for name in FRIENDS:
            friends.append(NodeProcess(root / name, invite, machine=lab.behind_nat(name)))
            stack.callback(friends[-1].end)
        began_at, bytes_before = _when_one_has(friends, BEGUN_BYTES)
        ended_at, bytes_after = _when_one_has(friends, base_bytes)
        wait_until("both to have the base", lambda: min(map(_received, friends)) >= base_bytes)
        return {
            "base_bytes": base_bytes,
            "cap_bytes_per_s": mbit * 1e6 / 8,
            "peak_bytes_per_s": round(watch.peak_bytes_per_s(WINDOW_S)),
            "download_bytes_per_s": round((bytes_after - bytes_before) / (ended_at - began_at)),
            "sent_bytes": watch.samples[-1].sent_bytes,
            "bootstrap_peer_file_bytes": owner.get()["traffic"]["by_kind"]["file"]["sent_bytes"],
            "paths": sorted(
                {p["words"] for each in friends for p in each.get()["network"]["paths"]}
            ),
        }


def _received(friend: NodeProcess) -> int:
    return int(friend.get()["traffic"]["by_kind"].get("file", {}).get("received_bytes", 0))


def _when_one_has(friends: Sequence[NodeProcess], num_bytes: int) -> tuple[float, int]:
    """Waits until a friend has so many bytes of files, and returns the time and the sum of all."""

    def look() -> tuple[float, int] | None:
        received = list(map(_received, friends))
        return (time.monotonic(), sum(received)) if max(received) >= num_bytes else None

    return wait_until(f"a friend to have {num_bytes} bytes", look)


def main() -> None:
    parser = argparse.ArgumentParser(description="The upload cap of the owner's whole machine.")
    parser.add_argument("--mbit", type=float, default=20.0, help="the owner's --upload")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="owner-cap-") as root:
        result = machine() | measure(Path(root), options.mbit)
    peak = result["peak_bytes_per_s"] / result["cap_bytes_per_s"]
    download = result["download_bytes_per_s"] / result["cap_bytes_per_s"]
    columns = ["Cap", "Busiest 10 s of the interface", "Download of both friends", "Paths"]
    row = [f"{options.mbit:g} Mbit/s", f"{peak:.1%}", f"{download:.1%}", "; ".join(result["paths"])]
    write(options.output / "owner_cap", result, table(columns, [row]), {"options": options})
    if peak > 1 or download < DOWNLOAD_SHARE_MIN:
        raise SystemExit(
            f"expected a peak within the cap, and a download of {DOWNLOAD_SHARE_MIN:.0%}"
        )


if __name__ == "__main__":
    main()
