"""Real shells with a new adapter's rounds, among slow learners, slow uplinks and bad forwarders."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cases import exhaustive

from benchmarks.harness.drifting_trainer import (
    TOKENS_PER_STEP,
    drifting_swarm,
    member,
)
from benchmarks.harness.virtual_swarm import VirtualSwarm
from p2pdiloco.planning.link_budget import DENSE, HELPLESS_S
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import AdapterSpec, EndSpec, ModelSpec, RunSpec
from p2pdiloco_bootstrap.libp2p.transport.serving import GrowingBody
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.view import LearnerState
from tests.daemon.training.reporting.test_status import report_of

NEW = with_defaults(RunSpec(name="a", model=ModelSpec(checkpoint="b"), adapter=AdapterSpec()))
PERIOD_S = 6.0
"""Four steps of the fastest members."""
FAST = (1.5, 20.0)
"""A member's step time, and its uplink in Mbit/s."""


def swarm_of(directory: Path, sync: dict[str, Any] | None = None, **tables: Any) -> VirtualSwarm:
    """Returns a swarm whose links carry an adapter of 13 M values."""
    tables = {"inner": NEW.inner, "outer": NEW.outer, "security": NEW.security} | tables
    settings = dict(NEW.sync) | {"num_fragments": 2} | (sync or {})
    swarm = drifting_swarm(directory, settings, **tables)
    swarm.network.payload_scale = 400
    return swarm


def start(swarm: VirtualSwarm, kinds: Sequence[tuple[float, float]]) -> None:
    for i, (step_s, mbit_s) in enumerate(kinds):
        swarm.start(replace(member(swarm, f"m{i}", step_s=step_s), uplink_mbit_s=mbit_s))


def lineages(swarm: VirtualSwarm) -> list[list[Record]]:
    return [register.chain.records for register in swarm.nodes["m0"].node.state.registers]


def period_s(records: Sequence[Record]) -> float:
    return (records[-1].made_at_ms - records[-5].made_at_ms) / 4000


async def finish(swarm: VirtualSwarm) -> None:
    async with asyncio.timeout(200):
        while not (swarm.shells and all(s.finished.is_set() for s in swarm.shells.values())):
            await swarm.train(1)
    assert len(set(map(swarm.digests, swarm.shells))) == 1
    assert not any(map(swarm.flagged_by, swarm.shells))


@pytest.mark.slow
@pytest.mark.parametrize(
    "slow", [(PERIOD_S, 20), exhaustive((1.5, 2)), exhaustive((3, 0.5))], ids=str
)
def test_a_slow_member_adds_to_every_fragment_at_the_pace_of_the_fast(tmp_path: Path, slow) -> None:
    swarm = swarm_of(tmp_path)

    async def scenario() -> None:
        start(swarm, [FAST, FAST, FAST, slow])
        await swarm.train(60)
        for records in lineages(swarm):
            assert period_s(records) < 1.15 * PERIOD_S
            assert any(record.tokens_of(swarm.peer("m3")) for record in records[-4:])
        tokens = swarm.nodes["m3"].node.tokens
        assert tokens.adds_up and not tokens.lost and not tokens.rejected

    swarm.play(scenario)


def test_work_that_has_skipped_an_install_holds_nothing_of_that_merge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the fast members learn, so a slow one must offer nothing, however the anchor moves."""
    swarm = swarm_of(tmp_path)
    offered = []

    async def scenario() -> None:
        start(swarm, [FAST, FAST, (7.7, 20)])
        await swarm.train(1)
        slow = swarm.nodes["m2"]
        slow.learner.trainer.pull = slow.learner.trainer.noise = 0.0
        prepare = slow.storage.prepare

        async def watched(round_id, local, *rest) -> int:
            has_skipped = slow.node.state.registers[round_id.fragment].has_skipped_install
            change = np.abs(local - slow.states[round_id.fragment].anchor).max()
            offered.append((has_skipped, change))
            return await prepare(round_id, local, *rest)

        monkeypatch.setattr(slow.storage, "prepare", watched)
        await swarm.train(60)

    swarm.play(scenario)
    assert any(has_skipped for has_skipped, _ in offered[:-2])
    assert max(change for _, change in offered) < 1e-6


@pytest.mark.exhaustive
def test_a_member_that_cannot_help_costs_nothing_and_gets_the_model(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path, end=EndSpec(tokens=130 * TOKENS_PER_STEP))

    async def scenario() -> None:
        start(swarm, [FAST, FAST, (3, 20)])
        await swarm.train(1)
        capped = swarm.nodes["m2"]
        capped.node.state.uplink_mb_s = 0.005
        await swarm.train(HELPLESS_S + 10)
        num_steps = capped.learner.trainer.num_steps
        await swarm.train(30)
        assert capped.node.state.is_uplink_too_slow
        assert capped.learner.trainer.num_steps == num_steps
        shown = report_of(capped).status()
        assert shown.findings[0].cause is Cause.SLOW_UPLINK
        assert shown.learner.state is LearnerState.PAUSED
        assert shown.learner.tokens_per_s is None and shown.members[0].tokens_per_s is None
        assert shown.plan.offers.startswith("nothing")
        assert all(period_s(records) < 1.05 * PERIOD_S for records in lineages(swarm))
        await finish(swarm)

    swarm.play(scenario)


@pytest.mark.exhaustive
@pytest.mark.parametrize("change", ["its uplink recovers", "the others die"])
def test_a_member_that_could_not_help_resumes_by_itself(tmp_path: Path, change: str) -> None:
    swarm = swarm_of(tmp_path)

    async def scenario() -> None:
        start(swarm, [(3, 20), FAST, FAST])
        await swarm.train(1)
        node = swarm.nodes["m0"].node
        node.state.uplink_mb_s = 0.005
        await swarm.train(HELPLESS_S + 10)
        assert node.state.is_uplink_too_slow
        merged = node.tokens.merged
        if change == "the others die":
            await swarm.kill("m1", "m2")
        else:
            node.state.uplink_mb_s = 2.0
        await swarm.train(200 if change == "the others die" else 20)
        assert node.state.is_ready and node.tokens.merged > merged

    swarm.play(scenario)


@pytest.mark.exhaustive
def test_good_uplinks_take_turns_to_lead_and_a_slow_one_makes_no_dense_end(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path, {"term_merges": 1}, end=EndSpec(tokens=130 * TOKENS_PER_STEP))

    async def scenario() -> None:
        start(swarm, [FAST, FAST, FAST, (7, 2)])
        await finish(swarm)
        records = [record for lineage in lineages(swarm) for record in lineage]
        leaders = Counter(record.synchronizer for record in records)
        assert leaders.keys() == {swarm.peer(name) for name in ("m0", "m1", "m2")}
        assert all(record.density != DENSE for record in records)

    swarm.play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["wrong bytes", exhaustive("silence")])
def test_a_bad_forwarder_is_avoided_and_gets_nobody_banned(tmp_path: Path, fault: str) -> None:
    # In long terms, m0 might be the synchronizer throughout, and have nothing to forward.
    swarm = swarm_of(tmp_path, {"term_merges": 1})

    def bad_body(digest: str) -> GrowingBody | None:
        right = swarm.nodes["m0"].storage.arriving_merges.get(digest)
        body = GrowingBody(right.num_bytes) if right else None
        if body and fault == "wrong bytes":
            body.grow_to(body.num_bytes)
        return body

    async def scenario() -> None:
        start(swarm, [(1.5, 30), FAST, FAST, FAST])
        await swarm.train(10)
        vars(swarm.network.contents[swarm.peer("m0")])["arriving_merge"] = bad_body
        await swarm.train(50)
        states = [node.node.state for node in swarm.nodes.values()]
        assert any(s.failed_spreaders.count(s.keyring.member_of(swarm.peer("m0"))) for s in states)
        assert not any(s.bans.count(other.me) for s in states for other in states)
        await swarm.settle(30)
        assert min(swarm.versions()) >= 6 and len(set(map(swarm.digests, swarm.shells))) == 1

    swarm.play(scenario)
