"""Real daemons under kills, stops, partitions and full disks.

    python -m benchmarks.faults.chaos ARGUMENTS

    --seed 7        one episode on a new swarm of 4 nodes
    --seeds 0-99    as many, one after the other, on one living swarm
    --settings fixed  dense rounds of a fixed length, instead of the default ones

An episode draws its faults from its seed, waits until they are over, and then until all nodes train
together again on one lineage. A promise that breaks ends the run with the seed and its faults.
"""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Sequence
from statistics import median

from benchmarks.harness.chaos.episodes import NUM_NODES, START_S, play, settle_and_leave
from benchmarks.harness.chaos.faults import Kind
from benchmarks.harness.chaos.swarm import Broken, running_chaos_swarm
from benchmarks.harness.chaos.watch import Watch
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.small_run import SPEC_WITH_DATA, SPECS
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec.toml import parse_spec
from p2pdiloco_daemon.status.view import JsonObject

OUTPUT = RESULTS / "chaos"


async def play_all(seeds: Sequence[int], spec: str) -> JsonObject:
    """Plays the episodes on one swarm, and returns their figures."""
    episodes = []
    with running_chaos_swarm(NUM_NODES, spec) as swarm:
        watch = Watch(swarm)
        await watch.heals({}, START_S)
        for seed in seeds:
            started = time.monotonic()
            episode = await play(swarm, watch, seed)
            episodes.append(episode.summary() | {"took_s": round(time.monotonic() - started, 1)})
            print(json.dumps(episodes[-1]), flush=True)
        tokens = await settle_and_leave(swarm, watch)
        return {**machine(), "left_out": swarm.missing, "tokens": tokens, "episodes": episodes}


def _report(seeds: JsonObject) -> str:
    episodes = seeds["episodes"]
    faults = [fault for episode in episodes for fault in episode["faults"]]
    counts = [[kind.value, sum(kind.value in fault for fault in faults)] for kind in Kind]
    times = [
        [name, median(e[key] for e in episodes), max(e[key] for e in episodes)]
        for name, key in (("each fragment merged anew", "moved_on_s"), ("all train", "healed_s"))
    ]
    left_out = "; ".join(seeds["left_out"]) or "nothing"
    paragraphs = [
        f"# {NUM_NODES} real nodes under chaos: {len(episodes)} seeds, no promise broken",
        f"Load {seeds['load_average']} on {seeds['cpus']} cores. Left out: {left_out}.",
        table(["fault", "times"], counts),
        "Seconds after the last fault of an episode:",
        table(["until", "median", "max"], times),
    ]
    return "\n\n".join(paragraphs)


def _seeds(text: str) -> list[int]:
    first, _, last = text.partition("-")
    return list(range(int(first), int(last or first) + 1))


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.faults.chaos", description=(__doc__ or "").splitlines()[0]
    )
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--seed", type=int, metavar="N", help="one episode; keeps no result")
    what.add_argument("--seeds", type=_seeds, metavar="A-B", help="episodes A to B")
    parser.add_argument(
        "--settings", choices=SPECS, default="default", help="only the default keeps a result"
    )
    arguments = parser.parse_args()
    spec = (SPECS | {"default": SPEC_WITH_DATA})[arguments.settings]
    try:
        result = asyncio.run(play_all(arguments.seeds or [arguments.seed], spec))
    except Broken as broken:
        print(broken, file=sys.stderr)
        return 1
    if arguments.seed is None and arguments.settings == "default":
        resolved = with_defaults(parse_spec(spec, "the chaos run"))
        write(OUTPUT, result, _report(result), {"spec": resolved, "options": arguments})
    return 0


if __name__ == "__main__":
    sys.exit(main())
