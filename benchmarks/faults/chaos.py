"""Real daemons under kills, stops, partitions and full disks.

    python -m benchmarks.faults.chaos ARGUMENTS

    --seed 7        one episode on a new swarm of 4 nodes
    --seeds 0-99    as many, one after the other, on one living swarm
    --recovery 40   so many kills of each kind, one at a time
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
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median, quantiles
from typing import Any

from benchmarks.faults.chaos_faults import Fault, Kind, draw
from benchmarks.faults.chaos_swarm import Broken, ChaosSwarm, Node, running_chaos_swarm, together
from benchmarks.faults.chaos_watch import LOOK_EVERY_S, Look, Watch
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, Settings, machine, read_json, table, write
from benchmarks.harness.small_run import NUM_FRAGMENTS, SPEC_WITH_DATA, SPECS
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

KILLS = (Kind.KILL_LEARNER, Kind.KILL_P2PD, Kind.KILL_DAEMON, Kind.KILL_DAEMON_AND_DISK)

BESIDE_A_KILL_S = 20.0
"""Gaps between merges that begin so soon after a kill are not usual ones."""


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


@dataclass(slots=True)
class Recoveries:
    """Seconds, by what was killed."""

    to_contribution: dict[Kind, list[float]] = field(
        default_factory=lambda: {kind: [] for kind in KILLS}
    )
    pauses: list[float] = field(default_factory=list)
    """Longest gap between merges of the others after their synchronizer was killed."""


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
    from p2pdiloco_daemon.export.checkpoint import newest_states  # imports torch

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


# -------------------------------------------------------------------- how soon again


async def recover(kills: int, spec: str) -> JsonObject:
    """Kills one thing at a time, and waits until its node has been merged again."""
    recoveries = Recoveries()
    with running_chaos_swarm(NUM_NODES, spec, EXECUTED) as swarm:
        watch = Watch(swarm)
        await watch.heals({}, START_S)
        for number in range(kills):
            for kind in KILLS:
                node = _victim(swarm, watch, kind, number)
                await _beside(_kill_and_wait(swarm, watch, kind, node, recoveries), watch)
                print(kind.name, node.name, recoveries.to_contribution[kind][-1], flush=True)
                await watch.heals({}, HEAL_S)
        await settle_and_leave(swarm, watch)
    return {**machine(), **_figures(recoveries)}


def _victim(swarm: ChaosSwarm, watch: Watch, kind: Kind, number: int) -> Node:
    """For a kill of a daemon the synchronizer of the moment, else one after the other."""
    nodes = list(swarm.nodes.values())
    if kind is Kind.KILL_DAEMON:
        for look in watch.looks.values():
            post = look.status["synchronizer"]
            for node in nodes:
                if post and watch.looks[node.name].status["peer_id"] == post["peer"]:
                    return node
    return nodes[(number + KILLS.index(kind)) % len(nodes)]


async def _kill_and_wait(
    swarm: ChaosSwarm, watch: Watch, kind: Kind, node: Node, recoveries: Recoveries
) -> None:
    before = watch.looks[node.name]
    killed = time.monotonic()
    if kind in (Kind.KILL_LEARNER, Kind.KILL_P2PD):
        await node.kill_child(kind)
    else:
        await swarm.inflict(Fault(kind, (node.name,), 0.0, 0.0))
    while not _is_back(before, now := watch.looks[node.name]):
        await _look_again(killed, f"{node.name} is not back")
    peer, back = now.status["peer_id"], now.at
    while watch.contributed.get(peer, 0.0) < back:
        await _look_again(killed, f"{node.name} is not merged")
    recoveries.to_contribution[kind].append(watch.contributed[peer] - killed)
    if kind is Kind.KILL_DAEMON:
        recoveries.pauses.append(_longest_gap(sorted(watch.merges.values()), killed))


async def _look_again(killed: float, what: str) -> None:
    if time.monotonic() - killed > HEAL_S:
        raise Broken(f"{what} {HEAL_S:.0f} s after the kill")
    await asyncio.sleep(LOOK_EVERY_S)


def _is_back(before: Look, now: Look) -> bool:
    """Whether what was killed runs again."""
    lives = [(look.learner_life, look.status["network"]["restarts"]) for look in (before, now)]
    network = now.status["network"]["connected"]
    return lives[0] != lives[1] and network and now.status["learner"]["state"] == "training"


def _longest_gap(merges: Sequence[float], killed: float) -> float:
    """Of those that end after the kill and begin before `BESIDE_A_KILL_S` have passed."""
    gaps = [
        later - earlier
        for earlier, later in pairwise(merges)
        if later > killed and earlier < killed + BESIDE_A_KILL_S
    ]
    return max(gaps, default=0.0)


def _figures(recoveries: Recoveries) -> JsonObject:
    return {
        "to_contribution_s": {
            kind.name.lower(): _spread(seconds)
            for kind, seconds in recoveries.to_contribution.items()
        },
        "pause_of_the_others_s": _spread(recoveries.pauses),
    }


def _spread(seconds: Sequence[float]) -> JsonObject:
    if len(seconds) < 2:
        return {"n": len(seconds), "all": [round(each, 2) for each in seconds]}
    return {
        "n": len(seconds),
        "median": round(median(seconds), 2),
        "p95": round(quantiles(seconds, n=20, method="inclusive")[-1], 2),
        "max": round(max(seconds), 2),
    }


# -------------------------------------------------------------------- report


def _keep(part: str, result: JsonObject, settings: Settings) -> None:
    """Replaces one part of the kept result, and the report of all parts."""
    kept: JsonObject = read_json(OUTPUT)
    kept[part] = result
    write(OUTPUT, kept, _report(kept), settings, part)


def _report(kept: JsonObject) -> str:
    lines = ["# Real processes under chaos", ""]
    lines += [f"{NUM_NODES} nodes, {NUM_FRAGMENTS} fragments, one machine.", ""]
    if seeds := kept.get("seeds"):
        lines += _report_of_seeds(seeds)
    if recovery := kept.get("recovery"):
        lines += _report_of_recovery(recovery)
    return "\n".join(lines)


def _report_of_seeds(seeds: JsonObject) -> list[str]:
    episodes = seeds["episodes"]
    faults = [fault for episode in episodes for fault in episode["faults"]]
    counts = [[kind.value, sum(kind.value in fault for fault in faults)] for kind in Kind]
    times = [
        [name, *(_spread([e[key] for e in episodes])[stat] for stat in ("median", "p95", "max"))]
        for name, key in (("each fragment merged anew", "moved_on_s"), ("all train", "healed_s"))
    ]
    left_out = "; ".join(seeds["left_out"]) or "nothing"
    return [
        f"## {len(episodes)} seeds, no promise broken",
        "",
        f"Load {seeds['load_average']} on {seeds['cpus']} cores. Left out: {left_out}.",
        "",
        table(["fault", "times"], counts),
        "",
        "Seconds after the last fault of an episode:",
        "",
        table(["until", "median", "p95", "max"], times),
        "",
    ]


def _report_of_recovery(recovery: JsonObject) -> list[str]:
    rows = [
        [Kind[name.upper()].value, *spread.values()]
        for name, spread in recovery["to_contribution_s"].items()
    ]
    columns = ["n", "median", "p95", "max"]
    return [
        "## From a kill to the first merged contribution of that node",
        "",
        f"Seconds; load {recovery['load_average']} on {recovery['cpus']} cores.",
        "",
        table(["killed", *columns], rows),
        "",
        "Longest gap between two merges of the others, after the synchronizer's daemon was killed:",
        "",
        table(columns, [list(recovery["pause_of_the_others_s"].values())]),
    ]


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
    what.add_argument("--recovery", type=int, metavar="N", help="kills of each kind")
    parser.add_argument(
        "--settings", choices=SPECS, default="new", help="a release's keep no result"
    )
    arguments = parser.parse_args()
    spec = (SPECS | {"new": SPEC_WITH_DATA})[arguments.settings]
    try:
        if arguments.recovery:
            part, result = "recovery", asyncio.run(recover(arguments.recovery, spec))
        else:
            seeds = arguments.seeds or [arguments.seed]
            part, result = "seeds", asyncio.run(play_all(seeds, spec))
    except Broken as broken:
        print(broken, file=sys.stderr)
        return 1
    if arguments.seed is None and arguments.settings == "new":
        resolved = with_defaults(parse_spec(spec, "the chaos run"))
        _keep(part, result, {"spec": resolved, "options": arguments})
    return 0


if __name__ == "__main__":
    sys.exit(main())
