"""Real shells with the rounds and the outer step that a new adapter gets."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from benchmarks.harness.drifting_trainer import TOKENS_PER_STEP, distance, drifting_swarm, member
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.protocol.learning import pace
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import AdapterSpec, EndSpec, ModelSpec, RunSpec

NEW = with_defaults(RunSpec(name="a", model=ModelSpec(checkpoint="b"), adapter=AdapterSpec()))
INNER_OF_0_5 = NEW.inner.model_copy(update={"critical_batch_size": 0})
NO_TREND = NEW.outer.model_copy(update={"trend_decay": 0.0})


def swarm_of(directory: Path, sync: dict[str, Any] | None = None, **tables: Any) -> VirtualSwarm:
    tables = {"inner": NEW.inner, "outer": NEW.outer, "security": NEW.security} | tables
    return drifting_swarm(directory, dict(NEW.sync) | {"num_fragments": 2} | (sync or {}), **tables)


def members_of(swarm: VirtualSwarm, num: int, mbit_s: float = 1.0) -> list[Member]:
    return [replace(member(swarm, f"m{i}"), uplink_mbit_s=mbit_s) for i in range(num)]


def after(seconds: float, swarm: VirtualSwarm, num: int) -> tuple[float, np.ndarray]:
    async def scenario() -> tuple[float, np.ndarray]:
        swarm.start(*members_of(swarm, num))
        await swarm.train(seconds)
        await swarm.settle()
        return distance(swarm, "m0"), np.concatenate(swarm.anchors("m0"))

    return swarm.play(scenario)


@pytest.mark.exhaustive
def test_the_trend_takes_a_swarm_further_where_merges_agree(tmp_path: Path) -> None:
    with_trend, _ = after(25, swarm_of(tmp_path / "a"), 4)
    without, _ = after(25, swarm_of(tmp_path / "b", outer=NO_TREND), 4)
    assert with_trend < 0.85 * without


def test_the_trend_leaves_a_member_that_is_alone_as_it_was(tmp_path: Path) -> None:
    left, with_trend = after(15, swarm_of(tmp_path / "a"), 1)
    _, without = after(15, swarm_of(tmp_path / "b", outer=NO_TREND), 1)
    assert left < 0.95 and np.array_equal(with_trend, without)


def test_a_restarted_member_and_a_late_one_follow_the_trend_to_the_bit(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path)
    *first, late = members_of(swarm, 4)

    async def scenario() -> None:
        swarm.start(*first)
        await swarm.train(10)
        await swarm.kill("m0")
        await swarm.train(5)
        swarm.start(replace(member(swarm, "m0"), uplink_mbit_s=1.0), late)
        await swarm.train(20)
        await swarm.settle()
        assert min(swarm.versions()) > 8 and len(set(map(swarm.digests, swarm.shells))) == 1
        assert not any(map(swarm.flagged_by, swarm.shells))

    swarm.play(scenario)


@pytest.mark.exhaustive
@pytest.mark.parametrize("sync", [{}, {"pacing": "calibrated", "slack_steps": 3}])
def test_unequal_members_end_with_one_model_that_has_the_work_of_each(tmp_path: Path, sync) -> None:
    swarm = swarm_of(tmp_path, sync, end=EndSpec(tokens=240 * TOKENS_PER_STEP))
    steps_s = (0.5, 1.0, 2.0, 10.0)

    async def scenario() -> None:
        members = zip(members_of(swarm, 4), steps_s, strict=True)
        swarm.start(*(replace(each, step_s=step_s) for each, step_s in members))
        async with asyncio.timeout(120):
            while not (swarm.shells and all(s.finished.is_set() for s in swarm.shells.values())):
                await swarm.train(1)
        ledgers = [shell.node.tokens for shell in swarm.shells.values()]
        assert all(each.merged for each in ledgers)
        assert sum(e.merged for e in ledgers) > 0.95 * sum(e.processed for e in ledgers)
        assert len(set(map(swarm.digests, swarm.shells))) == 1
        assert not any(map(swarm.flagged_by, swarm.shells))

    swarm.play(scenario)


def test_members_of_0_5_divide_the_batch_as_far_as_their_devices_stay_busy(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path, inner=INNER_OF_0_5, end=EndSpec(tokens=10**5 * TOKENS_PER_STEP))

    async def scenario() -> list[int]:
        members = zip(members_of(swarm, 3), (0.1, 0.25, 2.0), strict=True)
        swarm.start(*(replace(each, step_s=0.5, overhead_s=s) for each, s in members))
        await swarm.train(15)
        return [shell.node.state.learner.steering.batch_factor for shell in swarm.shells.values()]

    assert swarm.play(scenario) == [1, 2, 4]


@pytest.mark.parametrize(
    ("num_members", "run_steps", "batch"), [(1, 2000, 16), (2, 2000, 8), (1, 500, 8)]
)
def test_the_batch_follows_the_cost_the_members_and_the_length_of_the_run(
    tmp_path: Path, num_members: int, run_steps: int, batch: int
) -> None:
    swarm = swarm_of(tmp_path, end=EndSpec(tokens=run_steps * TOKENS_PER_STEP))

    async def scenario() -> set[int]:
        members = members_of(swarm, num_members)
        swarm.start(*(replace(each, step_s=0.1, overhead_s=0.6) for each in members))
        await swarm.train(20)
        return {shell.node.state.learner.steering.batch_factor for shell in swarm.shells.values()}

    assert swarm.play(scenario) == {batch}


@pytest.mark.parametrize(("inner", "believed"), [(INNER_OF_0_5, 4), (NEW.inner, 32)])
def test_a_false_claim_of_a_large_batch_is_bounded(tmp_path: Path, inner, believed: int) -> None:
    swarm = swarm_of(tmp_path, inner=inner, end=EndSpec(tokens=10**5 * TOKENS_PER_STEP))

    async def scenario() -> int:
        swarm.start(*members_of(swarm, 2))
        await swarm.train(5)
        state = swarm.shells["m0"].node.state
        [(_, heartbeat)] = state.membership.ready(state.now)
        return pace.fastest_least_steps(state, [replace(heartbeat, step_s=1e-9, least_steps=10**9)])

    assert swarm.play(scenario) == believed


def test_a_short_run_whose_rates_have_decayed_spares_its_links_a_dense_end(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path, {}, end=EndSpec(tokens=2 * 24 * TOKENS_PER_STEP))

    async def scenario() -> set[bool]:
        swarm.start(*members_of(swarm, 2, mbit_s=0.25))
        async with asyncio.timeout(90):
            while not (swarm.shells and all(s.finished.is_set() for s in swarm.shells.values())):
                await swarm.train(1)
        return {r.chain.head.density == DENSE for r in swarm.nodes["m0"].node.state.registers}

    assert swarm.play(scenario) == {False}
