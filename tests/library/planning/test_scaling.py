"""What a run that scales its settings chooses."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning import scaling
from p2pdiloco.planning.adaptive import Measurements, Payloads, RoundPlan, Scale, plan_rounds
from p2pdiloco.planning.link_budget import DENSITY_MAX, DENSITY_MIN, LINK_SHARE, sparse_bytes
from p2pdiloco.protocol.signed.lineage import (
    COUNTER_LIMIT,
    GROUP_MAX,
    TOKENS_MAX,
    Contributor,
    GroupRecord,
    pack_members,
)

LEAST = SyncTimes(inner_steps=6, num_fragments=6, overlap_steps=2, quorum=1, grace_factor=0.8)
PAYLOADS = Payloads(num_values=135 * 10**6, density=1 / 32, largest_share=0.2)
CARD = Scale(num_members=4, effective_members=4, has_spreader=True, own_step_s=0.05, run_s=1e5)
MBIT = 125_000


def plan(mbit=(20,) * 4, sync_s=8.0, steps_s=(0.05,) * 4, **scale) -> RoundPlan:
    uplinks = [each * MBIT for each in mbit]
    measured = Measurements(
        steps_s=steps_s,
        uplinks=uplinks,
        own_uplink=uplinks[0],
        sync_s=sync_s,
        scale=replace(CARD, **scale),
    )
    return plan_rounds(LEAST, PAYLOADS, measured)


def members_of(*tokens: int) -> float:
    return scaling.effective_members(Contributor("peer", num, 1) for num in tokens)


def test_a_member_that_is_alone_or_dominates_trains_as_it_would_without_merges() -> None:
    assert members_of(7) == 1 and members_of(50, 3, 1, 1) < 1.01
    factors = scaling.outer_factor, scaling.keep_factor, scaling.lookahead_factor
    assert [factor(1.0) for factor in factors] == [1, 1, 1] and scaling.rate_factor(1, 1.0) == 1


def test_the_outer_step_grows_more_slowly_than_the_noise_of_a_merge_falls() -> None:
    assert members_of(*[5] * 16) == 16
    assert 1 < scaling.outer_factor(4) < scaling.outer_factor(16) < 16**0.5


@given(st.lists(st.tuples(st.integers(1, TOKENS_MAX), st.integers(1, 2**40)), min_size=1))
def test_any_counters_of_a_record_give_a_bounded_outer_step(counters) -> None:
    members = scaling.effective_members(Contributor("peer", *each) for each in counters)
    assert 1 <= members <= len(counters) * (1 + 1e-9)


def group_of(claims: list[int]) -> GroupRecord:
    return GroupRecord(pack_members({f"m{i}": num for i, num in enumerate(claims)}, ""), b"")


def members_in_groups(*groups: list[int]) -> float:
    """Counts the members of a two-stage merge, each of whose steps has one token."""
    parts = [Contributor("aggregator", sum(claims), sum(claims)) for claims in groups]
    return scaling.effective_members(parts, [group_of(claims) for claims in groups])


@given(st.lists(st.lists(st.integers(1, 10**6), min_size=7, max_size=8), min_size=1, max_size=9))
def test_two_stages_count_the_same_members_as_one(groups) -> None:
    parts = [Contributor("peer", num, num) for claims in groups for num in claims]
    assert members_in_groups(*groups) == pytest.approx(scaling.effective_members(parts))


@given(st.integers(1, 1000))
def test_an_aggregator_that_invents_members_adds_at_most_one(tokens: int) -> None:
    assert members_in_groups([100] * 3, [100] * 3, [tokens] * GROUP_MAX) <= 10


@given(st.lists(st.lists(st.integers(0, COUNTER_LIMIT - 1), min_size=1), max_size=3))
def test_groups_that_do_not_match_their_parts_give_a_bounded_outer_step(groups) -> None:
    parts = [Contributor("aggregator", 100, 1)] * 2
    members = scaling.effective_members(parts, [group_of(claims) for claims in groups])
    assert 2 <= members <= scaling.MEMBERS_MAX


def test_a_card_takes_a_batch_that_leaves_a_period_a_handful_of_updates() -> None:
    chosen = plan()
    assert 8 <= chosen.times.inner_steps / chosen.batch_factor < 16
    assert chosen.lead_steps == chosen.batch_factor > 1 and chosen.rate_factor > 2
    assert chosen.slow_step_s > chosen.batch_factor * chosen.pace_s


def test_a_slow_member_and_a_short_run_keep_the_batch_of_the_spec() -> None:
    assert plan(own_step_s=2.0).batch_factor == plan(run_s=100).batch_factor == 1


def test_a_short_run_of_a_new_model_gets_higher_rates_and_a_long_one_does_not() -> None:
    short, long = (plan(run_s=seconds, rates_follow_length=True) for seconds in (10, 1e5))
    assert 1.5 < short.rate_factor / plan(run_s=10).rate_factor <= 2 and long == plan()


def test_a_faster_link_or_a_spreader_makes_payloads_denser() -> None:
    assert plan(has_spreader=False).density < plan().density < plan(mbit=(50,) * 4).density


def test_a_slow_link_thins_its_own_payloads_and_a_fast_one_sends_as_the_others() -> None:
    assert plan(mbit=(5, 20, 20, 20)).density < plan(mbit=(900, 20, 20, 20)).density
    assert plan(mbit=(900, 20, 20, 20)).density == plan().density


@given(st.floats(0.1, 1e4), st.floats(0, 1e3), st.integers(1, 2000), st.booleans())
def test_contributions_fit_the_link(mbit, sync_s, num_members, has_spreader) -> None:
    chosen = plan((mbit,) * 4, sync_s, num_members=num_members, has_spreader=has_spreader)
    assert DENSITY_MIN <= chosen.density <= DENSITY_MAX
    room = LINK_SHARE * mbit * MBIT * (chosen.period_s + chosen.pace_s)
    assert sparse_bytes(PAYLOADS.num_values, chosen.density) <= room


@pytest.mark.parametrize("claim", [1e-300, 1e300])
def test_any_claim_of_speed_gives_a_bounded_batch(claim: float) -> None:
    chosen = plan(steps_s=(0.05, claim), run_s=claim)
    assert 1 <= chosen.batch_factor <= scaling.BATCH_FACTOR_MAX


def adapter_plan(
    mbit: list[float], sync_s: float = 0.0, scales: bool = True, spreads: bool = False, **keys
) -> RoundPlan:
    payloads = Payloads(num_values=21 * 10**6, largest_share=1 / 6, density=1 / 32)
    uplinks = [each * MBIT for each in mbit]
    scale = replace(CARD, has_spreader=spreads, own_step_s=1, steers=scales)
    measured = Measurements(
        steps_s=[1.0] * 4,
        uplinks=uplinks,
        own_uplink=uplinks[0],
        sync_s=sync_s,
        scale=scale,
    )
    return plan_rounds(LEAST, replace(payloads, **keys), measured)


@given(st.lists(st.floats(5, 20), min_size=4, max_size=4), st.booleans())
def test_a_dense_contribution_and_merge_fit_into_every_uplink(mbit: list[float], scales) -> None:
    size = 21 * 10**6
    chosen = adapter_plan(mbit, scales=scales, density=None, dense_bytes=size)
    assert chosen.period_s * min(mbit) * MBIT > 2 * size and "uplink" in chosen.period_reason


def test_a_slow_merge_does_not_bring_payloads_that_would_slow_it_further() -> None:
    assert adapter_plan([5] * 4).density < adapter_plan([5] * 4, sync_s=30).density <= 1 / 16
    assert adapter_plan([100] * 4, sync_s=30).density == DENSITY_MAX


def test_with_a_spreader_a_long_period_is_filled() -> None:
    assert adapter_plan([5] * 4, sync_s=30, spreads=True).density > 1 / 16


def new_plan(mbit: float, slack_steps: int = 0, steps_s=(1.0,) * 4, **keys) -> RoundPlan:
    payloads = Payloads(num_values=21 * 10**6, largest_share=1 / 6, density=1 / 32)
    scale, uplink = replace(CARD, has_spreader=False, own_step_s=1, **keys), mbit * MBIT
    measured = Measurements(
        steps_s=steps_s, uplinks=[uplink], own_uplink=uplink, sync_s=2.0, scale=scale
    )
    return plan_rounds(replace(LEAST, slack_steps=slack_steps), payloads, measured)


@pytest.mark.parametrize("mbit", [0.2, 5, 100])
def test_paced_runs_and_scripts_get_the_period_and_density_of_all_others(mbit: float) -> None:
    plans = new_plan(mbit), new_plan(mbit, steers=False), new_plan(mbit, slack_steps=3)
    assert len({(each.period_s, each.density) for each in plans}) == 1
    assert plans[2].times.slack_steps == plans[2].times.inner_steps // 2


def test_a_divided_batch_shortens_the_period_while_links_and_devices_allow() -> None:
    slow, usual, fast = (new_plan(mbit, batch_steps=4).period_s for mbit in (1, 5, 100))
    assert 24 == slow > usual > fast == 6
    assert new_plan(100, batch_steps=4, pace_least_steps=4).period_s == 24


def test_a_period_has_its_h_updates_with_a_batch_beyond_that_of_the_spec() -> None:
    plans = [new_plan(100, batch_steps=4, pace_least_steps=steps) for steps in (8, 32)]
    assert [plan.times.inner_steps / plan.lead_steps for plan in plans] == [6, 6]


def test_a_straggler_changes_neither_pace_nor_period() -> None:
    speeds = (1.0, 2.0, 4.0, 4.0)
    without, beside = (new_plan(20, steps_s=s, batch_steps=4) for s in (speeds, (*speeds, 20.0)))
    assert (without.pace_s, without.period_s) == (beside.pace_s, beside.period_s)
