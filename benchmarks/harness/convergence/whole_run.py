"""Takes a virtual swarm with real models to the end of its run, and sums the run up."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness.virtual_swarm import VirtualSwarm
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.optim.merge import Vector

BOOTSTRAP_PEER = "first peer"
POLL_S = 0.25
TIME_SHARE_MAX = 3.0
"""A swarm that has not ended after this multiple of its time has failed."""
SCRATCH = "/dev/shm" if Path("/dev/shm").is_dir() else None
"""The nodes sync every merge to disk, which would take a fifth of the time."""


async def until_the_end(nodes: VirtualSwarm, name: str, allowed_s: float) -> dict[str, Any]:
    """The time runs from the start until the member holds its final model."""
    now, heads, changed_at, plan = asyncio.get_running_loop().time, None, 0.0, None
    while name not in nodes.shells or not nodes.shells[name].finished.is_set():
        if now() > TIME_SHARE_MAX * allowed_s + 300:
            raise RuntimeError(f"the run has not ended after {now():.0f} s")
        await nodes.train(POLL_S)
        state = nodes.shells[name].node.state
        if state.heads != heads:
            heads, changed_at = state.heads, now()
            sent = [link.sent_bytes / link.rate for link in nodes.links.values()][:-1]
        if now() <= allowed_s / 2:
            plan = state.plan
    ledgers = [shell.node.state.ledger.totals() for shell in nodes.shells.values()]
    return {
        "time_share": round(changed_at / allowed_s, 3),
        "link_share": round(float(np.mean(sent)) / changed_at, 2),
        "merged_share": round(
            sum(e.merged for e in ledgers) / sum(e.processed for e in ledgers), 3
        ),
        "merges": min(head.version for head in state.heads),
        "density": plan and plan.density and round(plan.density, 4),
        "named": sorted({peer for each in nodes.shells for peer in nodes.flagged_by(each)}),
    }


def install(trainer: LocalModel, vectors: Sequence[Vector]) -> None:
    for p, vector in enumerate(vectors):
        trainer.overwrite_fragment(p, vector)
