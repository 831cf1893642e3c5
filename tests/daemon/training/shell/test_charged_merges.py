"""Real shells whose merges take the processor time of an 8 B model's adapter."""

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.harness.drifting_trainer import TARGET, drifting_swarm, member
from benchmarks.harness.reporting import RESULTS, read_json
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from benchmarks.harness.virtual_worker import free_merges
from p2pdiloco.planning.adaptive import RoundPlan
from p2pdiloco.planning.cpu_budget import COSTS_NS, MergeWork, Terms
from p2pdiloco.planning.link_budget import DENSITY_MAX
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import AdapterSpec, EndSpec, ModelSpec, RunSpec

NEW = with_defaults(RunSpec(name="a", model=ModelSpec(checkpoint="b"), adapter=AdapterSpec()))
FRAGMENT_VALUES = 5_000_000
PERIOD_S = 4.0


def swarm_of(directory: Path) -> VirtualSwarm:
    sync = dict(NEW.sync) | {"num_fragments": 2}
    end = EndSpec(tokens=200_000)
    swarm = drifting_swarm(
        directory, sync, inner=NEW.inner, outer=NEW.outer, security=NEW.security, end=end
    )
    swarm.network.payload_scale = 2 * FRAGMENT_VALUES / TARGET.size
    swarm.charges_merges = True
    return swarm


def friend(swarm: VirtualSwarm, name: str, shares_cores: bool = False) -> Member:
    return replace(member(swarm, name, step_s=1.0), uplink_mbit_s=100, shares_cores=shares_cores)


def plan_of(swarm: VirtualSwarm, name: str) -> RoundPlan:
    plan = swarm.nodes[name].node.state.plan
    assert plan
    return plan


def plans_after(seconds: float, swarm: VirtualSwarm, *members: Member) -> list[RoundPlan]:
    async def scenario() -> list[RoundPlan]:
        swarm.start(*members)
        await swarm.train(seconds)
        return [plan_of(swarm, each.name) for each in members]

    return swarm.play(scenario)


def test_the_constants_of_the_model_are_the_measured_ones() -> None:
    stored = read_json(RESULTS / "merge_stages")["costs_ns"]
    assert {stage: Terms(*costs) for stage, costs in stored.items()} == COSTS_NS


def test_a_round_takes_longer_by_about_the_delay_of_the_model(tmp_path: Path) -> None:
    syncs_s = {}
    for name, merges in ("charged", nullcontext()), ("free", free_merges()):
        swarm = swarm_of(tmp_path / name)
        with merges:
            plans = plans_after(20, swarm, friend(swarm, "a"), friend(swarm, "b"))
        syncs_s[name] = max(plan.sync_s for plan in plans)
    delay_s = MergeWork(FRAGMENT_VALUES, DENSITY_MAX, 2).delay_s
    assert syncs_s["charged"] - syncs_s["free"] == pytest.approx(delay_s, rel=0.3)


def test_all_members_allow_for_one_without_a_spare_core(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path)
    ours, theirs = plans_after(8, swarm, friend(swarm, "a"), friend(swarm, "b", shares_cores=True))
    assert ours.period_s == theirs.period_s
    assert ours.period_s > PERIOD_S


@pytest.mark.exhaustive
def test_a_lone_member_merges_seldom_and_loses_nothing_until_a_friend_comes(tmp_path: Path) -> None:
    swarm = swarm_of(tmp_path)

    async def scenario() -> None:
        swarm.start(friend(swarm, "a"), Member("bootstrap peer", None, uplink_mbit_s=100))
        await swarm.train(200)
        assert max(swarm.versions()) < 0.6 * 200 / PERIOD_S
        assert plan_of(swarm, "bootstrap peer").period_s > 4 * PERIOD_S
        for register in swarm.nodes["a"].node.state.registers:
            assert all(each.norm < 0.9 * each.norm_limit for each in register.chain.records[1:])
        tokens = swarm.nodes["a"].node.tokens
        assert not tokens.lost and not tokens.rejected
        swarm.start(friend(swarm, "b"))
        await swarm.train(30)
        assert plan_of(swarm, "a").period_s == PERIOD_S
        assert swarm.nodes["b"].node.tokens.merged
        assert not any(map(swarm.flagged_by, swarm.shells))

    swarm.play(scenario)
