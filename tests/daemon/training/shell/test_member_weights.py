"""Real shells whose members have their own data, and so pull the model in different directions."""

from pathlib import Path

import numpy as np
import pytest
from cases import exhaustive

from benchmarks.harness.drifting_trainer import TARGET, DriftingTrainer, drifting_swarm
from benchmarks.harness.virtual_swarm import Member
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol.events import DataCounted
from p2pdiloco.protocol.signed.orders import DataSize
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import (
    AdapterSpec,
    DataSpec,
    ModelSpec,
    RunSpec,
    SecuritySpec,
    SyncSpec,
)

TARGETS = np.random.default_rng(0).standard_normal((3, TARGET.size), np.float32) / np.float32(10)


def spec_of(**tables: object) -> RunSpec:
    model = {"model": ModelSpec(checkpoint="b"), "adapter": AdapterSpec()}
    tree = {"name": "a", "data": DataSpec(source="own"), **model, **tables}
    return with_defaults(RunSpec.model_validate(tree))


def influences(
    directory: Path, spec: RunSpec, steps_s: tuple[float, ...], examples: tuple[int, ...]
) -> list[float]:
    """Returns how far the model has moved towards each member's target, relative to the first."""
    tables = {name: getattr(spec, name) for name in ("inner", "outer", "security", "data")}
    swarm = drifting_swarm(directory, dict(spec.sync) | {"num_fragments": 1}, **tables)

    def member(index: int) -> Member:
        name = f"m{index}"
        trainer = DriftingTrainer(fragments_of(swarm.spec), name)
        trainer.target = TARGETS[index]
        counted = DataCounted(DataSize(examples[index], 1000))
        return Member(name, trainer, steps_s[index], lambda s: s.post(counted), uplink_mbit_s=20)

    async def scenario() -> list[float]:
        swarm.start(*map(member, range(len(TARGETS))))
        await swarm.train(150)
        await swarm.settle()
        assert len(set(map(swarm.digests, swarm.shells))) == 1
        assert not any(map(swarm.named_by, swarm.shells))
        moved = TARGETS @ swarm.anchors("m0")[0]
        return list(moved / moved[0])

    return swarm.play(scenario)


@pytest.mark.exhaustive
def test_slow_members_keep_their_influence(tmp_path: Path) -> None:
    group = (1, 3, 10), (300, 300, 300)
    _, slow, slowest = influences(tmp_path / "new", spec_of(), *group)
    assert slow == pytest.approx(1, rel=0.15)
    assert 0.5 < slowest < 1  # All of its work is in flight during a merge, and so counts less.


@pytest.mark.parametrize("is_robust", [True, exhaustive(False)])
def test_announced_sizes_count_within_their_limits(tmp_path: Path, is_robust: bool) -> None:
    spec = spec_of(security=SecuritySpec(robust=is_robust))
    found = influences(tmp_path, spec, (2, 2, 2), (300, 1, 10**9))
    assert found == pytest.approx([1, 1 / 1.5, 1.5], rel=0.2)


def test_one_key_gives_the_settings_for_shared_data() -> None:
    shared = spec_of(data=DataSpec(paths=("chats",), source="files"))
    alike = spec_of(sync=SyncSpec(weighting="tokens"))
    assert (dict(alike.sync), dict(alike.outer)) == (dict(shared.sync), dict(shared.outer))
    assert shared.sync.weighting == "tokens"
