"""The model that is kept for a departed member has no merge that lacks this member."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.convergence.own_data_owner import Owner
from benchmarks.convergence.worth_runs import BOOTSTRAP_PEER
from benchmarks.harness.drifting_trainer import DriftingTrainer, drifting_swarm
from benchmarks.harness.virtual_swarm import Member
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol.events import DataCounted
from p2pdiloco.protocol.orders import DataSize
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import DEFAULTS, DataSpec, RunSpec

NAMES = ("anna", "ben", "carl")


@pytest.mark.parametrize("leaver", NAMES[1:])
def test_merges_before_an_absence_is_noticed_are_not_kept(tmp_path: Path, leaver: str) -> None:
    spec = with_defaults(RunSpec(name="a", defaults=DEFAULTS, data=DataSpec(source="own")))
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
        before = swarm.digests(BOOTSTRAP_PEER)
        while swarm.digests(BOOTSTRAP_PEER) == before:
            await swarm.train(0.1)
        expected = swarm.anchors(BOOTSTRAP_PEER)[0].copy()
        await swarm.kill(leaver)
        await swarm.train(30)
        kept = owner.kept_model()
        assert kept and (kept[0] == expected).all()

    swarm.play(scenario)
