"""Real shells, storage and tensors on enforced uplinks, in runs that scale their settings."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cases import exhaustive

from benchmarks.harness.drifting_trainer import (
    SCALED_RUN,
    TARGET,
    TOKENS_PER_STEP,
    DriftingTrainer,
    drifting_swarm,
    member,
)
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.optim.merge import norm
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.protocol.learning.steering import DECAY_SHARE
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.signed.orders import Amendment, Finish
from p2pdiloco.protocol.trust.merge_limits import STEPS_RATIO_MAX
from p2pdiloco.spec import EndSpec, OuterSpec, SecuritySpec
from p2pdiloco.strategies.quorum import auditor

NAMES = ("anna", "bert", "cleo", "dora")
BOOTSTRAP_PEER = Member("first", None, uplink_mbit_s=1000)


def scaled(directory: Path, end_steps: int | None, **tables: Any) -> VirtualSwarm:
    end = EndSpec(tokens=end_steps and end_steps * TOKENS_PER_STEP)
    return drifting_swarm(directory, **{**SCALED_RUN, "end": end, **tables})


def members(swarm: VirtualSwarm, steps_s: Sequence[float], mbit_s: float) -> list[Member]:
    return [
        replace(member(swarm, name, step_s=step_s), uplink_mbit_s=mbit_s)
        for name, step_s in zip(NAMES, steps_s, strict=False)
    ]


async def until_finished(swarm: VirtualSwarm) -> None:
    async with asyncio.timeout(3000):
        while not (swarm.shells and all(each.finished.is_set() for each in swarm.shells.values())):
            await swarm.train(1)
    assert len({swarm.digests(name) for name in swarm.shells}) == 1
    assert not any(map(swarm.flagged_by, swarm.shells))


def order(swarm: VirtualSwarm, body: Amendment | Finish) -> None:
    swarm.shells["anna"].take_orders([swarm.order_log().issue(body, 0, swarm.owner.sign)])


def records(swarm: VirtualSwarm) -> list[Record]:
    return [each for r in swarm.shells["anna"].node.state.registers for each in r.chain.records]


@pytest.mark.parametrize("amended_steps", [exhaustive(None), 120, exhaustive(400)])
def test_the_rates_reach_zero_at_the_end_also_an_amended_one(
    tmp_path: Path, amended_steps: int | None
) -> None:
    swarm = scaled(tmp_path, 240)
    learners = members(swarm, [0.2] * 2, 1.0)

    async def scenario() -> None:
        swarm.start(*learners)
        await swarm.train(2)
        if amended_steps:
            order(swarm, Amendment(end_tokens=amended_steps * TOKENS_PER_STEP))
        await until_finished(swarm)

    swarm.play(scenario)
    rates = [rate for rate, _ in learners[0].trainer.steerings]
    assert 2 * len(rates) == pytest.approx(amended_steps or 240, rel=0.2)
    fall_per_step = max(rates) / (DECAY_SHARE * len(rates))
    assert rates[-1] < 2 * fall_per_step, "a learner rests once it has trained its share"
    assert 0.45 < rates[len(rates) // 2] / max(rates) < 0.7


@pytest.mark.parametrize(
    "tables",
    [
        {},
        exhaustive({"security": SecuritySpec(robust=False)}),
        exhaustive({"outer": OuterSpec(learning_rate=0.7, momentum=0.3)}),
    ],
    ids=["defaults", "not robust", "momentum"],
)
def test_after_a_few_sparse_rounds_the_final_model_is_the_mean_of_the_learners(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tables: dict[str, Any]
) -> None:
    monkeypatch.setattr(auditor, "AUDITS_PER_ODD_MERGE", 100)
    swarm = scaled(tmp_path, None, **tables)
    learners = members(swarm, [0.1] * 4, 0.05)

    async def scenario() -> tuple[np.ndarray, ...]:
        swarm.start(*learners, BOOTSTRAP_PEER)
        await swarm.train(1)
        while len(records(swarm)) < 10:
            await swarm.train(0.1)
        order(swarm, Finish())
        while not all(swarm.shells[name].node.state.is_ending for name in NAMES):
            await swarm.train(0.01)
        before, values = np.concatenate(swarm.anchors("anna")), np.empty((4, *TARGET.shape), "f4")
        finals: set[int] = set()
        for _ in range(10_000):  # each learner's values, until its last merge is made
            for p in set(range(len(TARGET))) - finals:
                for each, out in zip(learners, values, strict=True):
                    each.trainer.read_fragment(p, out[p])
            await swarm.train(0.01)
            heads = [r.chain.head for s in swarm.shells.values() for r in s.node.state.registers]
            finals |= {head.fragment for head in heads if head.is_final}
            if len(finals) == len(TARGET):
                break
        await until_finished(swarm)
        return before, values.mean(axis=0).ravel(), np.concatenate(swarm.anchors("first"))

    before, mean, final = swarm.play(scenario)
    assert norm(final - mean) < 0.1 * norm(before - mean)


@pytest.mark.exhaustive
def test_a_long_run_ends_without_a_dense_merge(tmp_path: Path) -> None:
    swarm = scaled(tmp_path, 200)

    async def scenario() -> None:
        swarm.start(*members(swarm, [0.2] * 2, 5.0))
        await until_finished(swarm)
        assert all(0 < record.density < DENSE for record in records(swarm))

    swarm.play(scenario)


@pytest.mark.exhaustive
def test_a_member_50_times_as_fast_takes_larger_batches_and_is_counted_in_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DriftingTrainer, "pull", 1e-4)  # or it has arrived within a period
    swarm = scaled(tmp_path, 10**6)
    learners = members(swarm, [0.01, 0.5, 0.5, 0.5 / 3], 0.1)

    async def scenario() -> None:
        swarm.start(*learners, BOOTSTRAP_PEER)
        await swarm.train(25)
        peer, later = (
            swarm.shells["anna"].node.state.me,
            [r for r in records(swarm) if r.version > 2],
        )
        assert len(later) > 20 and all(record.tokens_of(peer) for record in later)
        assert sum(r.discounted for r in later) < 0.01 * sum(r.tokens for r in later)
        assert not any(map(swarm.flagged_by, NAMES))

    swarm.play(scenario)
    fast, slow = (each.trainer.steerings[-1] for each in learners[:2])
    assert fast[1] >= 8 and slow[1] == 1 and fast[0] > 2 * slow[0]


def test_a_card_beside_a_member_500_times_as_slow_is_counted_in_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DriftingTrainer, "pull", 1e-4)
    swarm = scaled(tmp_path, 10**6)
    most = STEPS_RATIO_MAX * swarm.spec.sync.inner_steps

    async def scenario() -> None:
        swarm.start(*members(swarm, [0.002, 1.0], 0.1), BOOTSTRAP_PEER)
        await swarm.train(15)
        assert max(part.steps for r in records(swarm) for part in r.contributors) > 2 * most
        assert not any(record.discounted for record in records(swarm))

    swarm.play(scenario)


@pytest.mark.exhaustive
@pytest.mark.parametrize("bootstrap_peer_mbit_s", [0.12, 1000])
def test_rounds_use_much_of_a_slow_link_and_leave_nobody_out(
    tmp_path: Path, bootstrap_peer_mbit_s: float
) -> None:
    swarm = scaled(tmp_path, None)

    async def scenario() -> None:
        bootstrap_peer = replace(BOOTSTRAP_PEER, uplink_mbit_s=bootstrap_peer_mbit_s)
        swarm.start(*members(swarm, [0.1] * 4, 0.12), bootstrap_peer)
        await swarm.train(30)
        links = [swarm.links[swarm.identity(name).peer_id] for name in NAMES]
        assert 0.4 < np.mean([link.sent_bytes / link.rate / 30 for link in links]) < 0.9
        assert {record.num_members for record in records(swarm) if record.version > 3} == {4}

    swarm.play(scenario)


@pytest.mark.exhaustive
def test_members_that_start_at_once_settle_their_forks_without_downloading_a_state(
    tmp_path: Path,
) -> None:
    swarm = scaled(tmp_path, None)
    learners = [replace(member(swarm, f"m{i}", step_s=0.1), uplink_mbit_s=0.2) for i in range(10)]

    async def scenario() -> set[str]:
        swarm.start(*learners)
        firsts = set()
        for _ in range(50):
            await swarm.train(0.1)
            chains = (shell.node.state.registers[0].chain for shell in swarm.shells.values())
            firsts |= {chain.records[0].digest for chain in chains if chain and chain.records}
        await swarm.settle(20)
        assert len({swarm.digests(each.name) for each in learners}) == 1
        return firsts

    assert len(swarm.play(scenario)) > 1, "no fork arose"
    assert not swarm.network.state_chunks
