"""The model that is kept for a departed member has no merge that lacks this member."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.harness.convergence.owner import Owner
from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER
from benchmarks.harness.drifting_trainer import DriftingTrainer, drifting_swarm
from benchmarks.harness.virtual_swarm import Member
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol.events import DataCounted
from p2pdiloco.protocol.signed.orders import DataSize
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import DataSpec, RunSpec

NAMES = ("anna", "ben", "carl")


@pytest.mark.slow
def test_merges_before_an_absence_is_noticed_are_not_kept(tmp_path: Path) -> None:
    spec = with_defaults(RunSpec(name="a", data=DataSpec(source="own")))
    tables = {name: getattr(spec, name) for name in ("inner", "outer", "security", "data")}
    swarm = drifting_swarm(tmp_path, dict(spec.sync) | {"num_fragments": 1}, **tables)
    counted = DataCounted(DataSize(100, 1000))

    async def scenario() -> None:
        swarm.start(Member(BOOTSTRAP_PEER, None))
        await asyncio.sleep(0)
        owner = Owner(swarm, NAMES, ends_waits=True)
        owner.start()
        for name in NAMES:
            trainer = DriftingTrainer(fragments_of(swarm.spec), name)
            swarm.start(Member(name, trainer, 0.5, lambda shell: shell.post(counted)))
        await swarm.train(15)
        swarm.nodes["carl"].learner.step_s = 1000
        chain = swarm.nodes[BOOTSTRAP_PEER].node.state.registers[0].chain
        while chain and chain.head and chain.head.tokens_of(swarm.peer("carl")):
            expected = swarm.anchors(BOOTSTRAP_PEER)[0].copy()
            await swarm.train(0.1)
        await swarm.train(1)
        await swarm.kill("carl")
        await swarm.train(30)
        kept = owner.kept_model()
        assert kept and (kept[0] == expected).all()

    swarm.play(scenario)
