"""An episode of chaos for a swarm of real daemons, and the promises that hold after the last."""

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.harness.chaos.faults import Fault, draw
from benchmarks.harness.chaos.swarm import Broken, ChaosSwarm, Node, together
from benchmarks.harness.chaos.watch import Watch
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.simulation import promises
from p2pdiloco_daemon.status.view import JsonObject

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
    from p2pdiloco_daemon.workflows.export.saved_models import newest_states

    spec, directory = swarm.first.spec, node.current.directory
    return [state.digest for state in newest_states(spec, fragments_of(spec), directory)]
