"""Real daemons under kills, stops, partitions and full disks.

    python -m benchmarks.faults.chaos ARGUMENTS

    --seed 7        one episode on a new swarm of 4 nodes
    --seeds 0-99    as many, one after the other, on one living swarm
    --settings 0.1.0  an earlier release's, instead of a new run's

An episode draws its faults from its seed, waits until they are over, and then until all nodes train
together again on one lineage. A promise that breaks ends the run with the seed and its faults.
"""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from benchmarks.faults.chaos_faults import Fault, Kind, draw
from benchmarks.faults.chaos_swarm import Broken, ChaosSwarm, Node, running_chaos_swarm, together
from benchmarks.faults.chaos_watch import Watch
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.small_run import SPEC_WITH_DATA, SPECS
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import with_defaults
from p2pdiloco.simulation import promises
from p2pdiloco.spec.toml import parse_spec
from p2pdiloco_daemon.status.view import JsonObject

OUTPUT = RESULTS / "chaos"
NUM_NODES = 4

START_S = 600.0
"""For the first nodes to train: four times torch, at once, on two cores."""

HEAL_S = 600.0
"""From the end of the last fault until all train together again. A start alone takes 13 seconds of
a core, and on a machine where sixteen programs share two of them it took 90 s; a slow machine gets
several times as long."""

SETTLE_S = 300.0


@dataclass(slots=True)
class Episode:
    """The outcome of a seed."""

    seed: int
    faults: Sequence[Fault]
    left_out: Sequence[Fault]
    moved_on_s: float = 0.0
    """From the end of the last fault until each fragment was merged anew."""
    healed_s: float = 0.0
    """Until all nodes trained together again."""

    def summary(self) -> JsonObject:
        return {
            "seed": self.seed,
            "faults": [str(fault) for fault in self.faults],
            "left_out": [str(fault) for fault in self.left_out],
            "moved_on_s": round(self.moved_on_s, 2),
            "healed_s": round(self.healed_s, 2),
        }


async def play(swarm: ChaosSwarm, watch: Watch, seed: int) -> Episode:
    """One episode; Broken names its seed."""
    faults = draw(seed, list(swarm.nodes))
    possible = swarm.possible(faults)
    episode = Episode(seed, possible, [fault for fault in faults if fault not in possible])
    try:
        await _beside(_suffer_and_heal(swarm, watch, episode), watch)
    except Broken as broken:
        drawn = "\n  ".join(map(str, faults))
        raise Broken(
            f"seed {seed}: {broken}\nIts faults:\n  {drawn}\n"
            f"Logs are under {swarm.root}. Again: python -m benchmarks.faults.chaos --seed {seed}"
        ) from broken
    return episode


async def _suffer_and_heal(swarm: ChaosSwarm, watch: Watch, episode: Episode) -> None:
    await together(swarm.inflict(fault) for fault in episode.faults)
    await watch.look()
    over = dict(watch.looks)  # of who is down, what it had before
    episode.moved_on_s = await watch.moves_on(over, HEAL_S)
    episode.healed_s = episode.moved_on_s + await watch.heals(over, HEAL_S)


async def _beside(work: Coroutine[Any, Any, None], watch: Watch) -> None:
    """Runs `work` while the watch looks on; the first to fail ends both."""
    tasks = [asyncio.create_task(work), asyncio.create_task(watch.keep_looking())]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()


async def settle_and_leave(swarm: ChaosSwarm, watch: Watch) -> JsonObject:
    """The last promises: one head, the same bytes on every disk, all leave without a trace."""
    sights = await watch.settles(SETTLE_S)
    merged = sum(sight.tokens.merged for sight in sights)
    in_lineage = sum(held.tokens_total for held in sights[0].fragments if held)
    if broken := promises.at_most("tokens that ledgers call merged", merged, in_lineage):
        raise Broken(broken)
    await together(node.leave() for node in swarm.nodes.values())
    digests = {name: state_digests(swarm, node) for name, node in swarm.nodes.items()}
    if len({tuple(each) for each in digests.values()}) != 1:
        raise Broken(f"after settling the states on disk differ: {digests}")
    leftovers = [p for end in ("*.tmp", "*.sock", "*.part") for p in swarm.root.rglob(end)]
    leftovers = [path for path in leftovers if swarm.first.directory not in path.parents]
    if leftovers:
        raise Broken(f"all have left, and there still are {leftovers}")
    return {"merged_by_ledgers": merged, "merged_by_lineage": in_lineage}


def state_digests(swarm: ChaosSwarm, node: Node) -> list[str]:
    """Returns the digest of each fragment's state, from the values on the node's disk."""
    from p2pdiloco_daemon.workflows.export.checkpoint import newest_states  # imports torch

    spec, directory = swarm.first.spec, node.current.directory
    return [state.digest for state in newest_states(spec, fragments_of(spec), directory)]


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
        "--settings", choices=SPECS, default="new", help="a release's keep no result"
    )
    arguments = parser.parse_args()
    spec = (SPECS | {"new": SPEC_WITH_DATA})[arguments.settings]
    try:
        result = asyncio.run(play_all(arguments.seeds or [arguments.seed], spec))
    except Broken as broken:
        print(broken, file=sys.stderr)
        return 1
    if arguments.seed is None and arguments.settings == "new":
        resolved = with_defaults(parse_spec(spec, "the chaos run"))
        write(OUTPUT, result, _report(result), {"spec": resolved, "options": arguments})
    return 0


if __name__ == "__main__":
    sys.exit(main())
