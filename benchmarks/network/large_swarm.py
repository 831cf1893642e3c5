"""Merged tokens and traffic in large simulated swarms.

    python -m benchmarks.network.large_swarm [NODES ...]

The members are those of `volunteers.py`, and 20 % of them crash each hour. The merged share is that
of the tokens which the nodes' ledgers settle within the window, so it hides a fragment that stalls;
the column of the fewest merges shows that.
"""

import argparse
import gc
from collections import Counter
from statistics import mean

from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.network.volunteers import CHURN, START_S, Counted, volunteers
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco_daemon.status.view import JsonObject

OUTPUT = RESULTS / "large_swarm"
WARM_S, WINDOW_S = 150.0, 180.0
COLUMNS = {
    "nodes": ("nodes", "{:,}"),
    "merged": ("tokens merged", "{:.0%}"),
    "members": ("members per merge", "{:.0f}"),
    "period_s": ("period, s", "{:.0f}"),
    "fewest_merges": ("fewest merges of a fragment", "{}"),
    "kb_per_merge": ("payloads per node and merge, kB", "{:.0f}"),
    "payload_kb_s": ("payloads per node, kB/s", "{:.1f}"),
    "busiest_kb_s": ("busiest node, kB/s", "{:.0f}"),
    "control_kb_s": ("messages per node, kB/s", "{:.1f}"),
    "forks": ("forks", "{}"),
}


def measure(swarm: Swarm) -> JsonObject:
    world = Counted(1, swarm)
    world.start_all(spread_s=START_S)
    world.run(WARM_S)
    world.churn(CHURN)
    nodes = [machine.node for machine in world.up if machine.node]

    def settled() -> Counter[str]:
        fates: Counter[str] = Counter()
        for node in nodes:
            totals, crashed = node.state.ledger.totals(), not world.machines[node.state.me].node
            fates.update({"merged": totals.merged, "crashed": crashed * totals.pending})
            fates.update(Counter(totals.lost) + Counter(totals.rejected))
        return fates

    before, control, forks = settled(), world.control_bytes(), world.checkers.forks
    num_records, served = len(world.records), world.network.served_bytes
    served.clear()
    world.run(WARM_S + WINDOW_S)
    fates, merges = settled() - before, list(world.records.values())[num_records:]
    return {
        "merged": fates["merged"] / fates.total(),
        "members": mean(record.num_members for record in merges),
        "period_s": WINDOW_S * swarm.num_fragments / len(merges),
        "fewest_merges": min(
            sum(record.fragment == p for record in merges) for p in range(swarm.num_fragments)
        ),
        "kb_per_merge": served.total() / len(nodes) / len(merges) / 1e3,
        "payload_kb_s": served.total() / len(nodes) / WINDOW_S / 1e3,
        "busiest_kb_s": max(served.values()) / WINDOW_S / 1e3,
        "control_kb_s": (world.control_bytes() - control) / len(nodes) / WINDOW_S / 1e3,
        "forks": world.checkers.forks - forks,
        "fates": {fate: round(num / fates.total(), 4) for fate, num in fates.most_common(6)},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description="Simulates large swarms.")
    parser.add_argument("nodes", type=int, nargs="*", default=[100])
    arguments = parser.parse_args()
    gc.disable()  # millions of objects live, and only a finished world is garbage
    for num in arguments.nodes:
        swarm, part = volunteers(num), f"{num:04}"
        rows = dict(sorted((read_json(OUTPUT) | {part: {"nodes": num} | measure(swarm)}).items()))
        cells = [[form.format(r[key]) for key, (_, form) in COLUMNS.items()] for r in rows.values()]
        report = table([title for title, _ in COLUMNS.values()], cells)
        write(OUTPUT, rows, report, {"swarm": swarm, "window_s": WINDOW_S}, part)
        gc.collect()


if __name__ == "__main__":
    main()
