"""Real shells whose members have their own data, and so learning rates of their own."""

from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest

from benchmarks.harness.drifting_trainer import TARGET, DriftingTrainer, drifting_swarm
from benchmarks.harness.unsigned_run import made_up_spec
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.presets import build_model
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, InnerSpec, ModelSpec, RunSpec
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of

TARGETS = np.random.default_rng(0).standard_normal((4, TARGET.size), np.float32) / np.float32(10)
OWN = DataSpec(source="own")
SHARED = DataSpec(source="files", paths=("chats",))
SMALL_LLAMA = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "intermediate_size": 24,
}


def spec_of(data: DataSpec) -> RunSpec:
    model = ModelSpec(checkpoint="b")
    return with_defaults(RunSpec(name="a", model=model, adapter=AdapterSpec(), data=data))


def swarm_of(directory: Path, data: DataSpec) -> VirtualSwarm:
    spec = spec_of(data)
    tables = {name: getattr(spec, name) for name in ("inner", "outer", "security", "data")}
    return drifting_swarm(directory, dict(spec.sync) | {"num_fragments": 1}, **tables)


def factors_after_training(
    swarm: VirtualSwarm, steps_s: tuple[float, ...], norms: tuple[float, ...]
) -> list[float]:
    """Returns each member's factor, after checking that all were trusted and counted in full."""
    members = []
    for index, (step_s, norm) in enumerate(zip(steps_s, norms, strict=True)):
        name = f"m{index}"
        trainer = DriftingTrainer(fragments_of(swarm.spec), name)
        trainer.target = TARGETS[index]
        trainer.gradient_norm = norm
        members.append(Member(name, trainer, step_s, uplink_mbit_s=20))

    async def scenario() -> list[float]:
        swarm.start(*members)
        await swarm.train(60)
        factors = []
        for name, shell in swarm.shells.items():
            state = shell.node.state
            assert state.registers[0].chain
            assert not state.evidence.suspicions and not swarm.flagged_by(name)
            records = state.registers[0].chain.records[-5:]
            assert len(records) == 5 and not any(record.discounted for record in records)
            factors.append(state.learner.member_factor)
        return factors

    return swarm.play(scenario)


@pytest.mark.slow
def test_members_at_both_limits_of_the_factor_count_in_full(tmp_path: Path) -> None:
    factors = factors_after_training(swarm_of(tmp_path, OWN), (0.2, 2, 2, 8), (0.01, 1, 1, 3))
    assert factors == [0.25, 1.8, 1.8, 4]


def test_on_shared_data_norms_change_no_rate(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path, SHARED)
    assert factors_after_training(swarm, (2, 2), (0.01, 1)) == [1, 1]


def test_own_data_has_the_settings_for_shared_data() -> None:
    own = spec_of(OWN)
    shared = spec_of(SHARED)
    for table in ("inner", "outer", "sync"):
        assert dict(getattr(own, table)) == dict(getattr(shared, table))


class RandomTokens:
    cursor = 0

    def __init__(self, name: str) -> None:
        self._rng = np.random.default_rng(list(name.encode()))

    def next_batch(self, batch_size: int) -> npt.NDArray[np.int64]:
        return self._rng.integers(256, size=(batch_size, 9))


def loop_of(spec: RunSpec, name: str) -> InnerLoop:
    model = build_model(spec.model, spec.seed, spec.data.sequence_length)
    return InnerLoop(model, RandomTokens(name), spec.inner, fragments_of(spec))


def test_the_norms_of_real_learners_set_the_rates_of_their_optimizers(tmp_path: Path) -> None:
    model = ModelSpec(config=SMALL_LLAMA)
    draft = RunSpec(name="a", model=model, data=OWN, inner=InnerSpec(warmup_steps=0))
    spec = made_up_spec(with_defaults(draft))
    loops = {name: loop_of(spec, name) for name in ("fast", "slow")}
    swarm = VirtualSwarm(tmp_path, spec, weights_of(loops["fast"]), spec.seed)

    async def scenario() -> dict[str, float]:
        swarm.start(Member("fast", loops["fast"], 1.0), Member("slow", loops["slow"], 4.0))
        await swarm.train(20)
        plans = {name: swarm.shells[name].node.state.plan for name in loops}
        return {name: plan.rate_factor for name, plan in plans.items() if plan}

    planned = swarm.play(scenario)
    factors = {}
    for name, loop in loops.items():
        rate = loop._optimizer._optimizers["adamw"].param_groups[0]["lr"]
        factors[name] = rate / (spec.inner.learning_rate * planned[name])
    # Their data is alike, so only the speeds differ.
    assert factors == pytest.approx({"fast": 5 / 6, "slow": 5 / 3}, rel=0.2)
