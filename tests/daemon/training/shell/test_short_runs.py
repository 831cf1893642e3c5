"""Real shells on limited uplinks train a short run for little more than its tokens."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.harness.drifting_trainer import SCALED_RUN, TOKENS_PER_STEP, drifting_swarm, member
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import EndSpec, InnerSpec, RunSpec, SyncSpec

STEPS = 75
GOSSIP = with_defaults(RunSpec(name="new", sync=SyncSpec(strategy="gossip")))
RUNS = {
    "quorum": SCALED_RUN,
    "gossip": {
        "sync": dict(GOSSIP.sync),
        "outer": GOSSIP.outer,
        "inner": InnerSpec(schedule="linear"),
    },
}


@pytest.mark.parametrize("kind", RUNS)
@pytest.mark.parametrize(
    ("steps_s", "mbit_s"), [((0.02, 0.02), 0.1), ((0.02, 0.5), 1.0)], ids=["slow links", "unequal"]
)
def test_at_most_a_fifth_more_is_trained(
    tmp_path: Path, kind: str, steps_s: tuple[float, ...], mbit_s: float
) -> None:
    swarm = drifting_swarm(tmp_path, **RUNS[kind], end=EndSpec(tokens=STEPS * TOKENS_PER_STEP))
    members = [
        replace(member(swarm, f"m{i}", step_s=step_s), uplink_mbit_s=mbit_s, loading_s=3 + i / 8)
        for i, step_s in enumerate(steps_s)
    ]

    async def scenario() -> None:
        swarm.start(*members)
        async with asyncio.timeout(60):
            while not (swarm.shells and all(s.finished.is_set() for s in swarm.shells.values())):
                await swarm.train(1)
        assert len(set(map(swarm.digests, swarm.shells))) == 1

    swarm.play(scenario)
    assert STEPS <= sum(each.trainer.num_steps for each in members) <= 1.2 * STEPS
