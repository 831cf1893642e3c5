"""The plan of adaptive gossip: period, density, and the rounds that block."""

from dataclasses import replace

import pytest

from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning.adaptive import Measurements
from p2pdiloco.planning.gossip import (
    LINK_SHARE,
    SLOW_PERIOD_STEPS_MAX,
    MixPlan,
    MixSizes,
    plan_mixes,
)

LEAST = SyncTimes(inner_steps=2, num_fragments=1, overlap_steps=1, quorum=1, grace_factor=0.8)
SIZE = 10_000_000
SPARSE = MixSizes(
    mix="hypercube",
    group_max=16,
    num_values=SIZE,
    whole_bytes=SIZE,
    difference_bytes=None,
    last_bytes=SIZE,
    outer_wait_share=0.02,
)
FACTORED = replace(SPARSE, outer_bytes=SIZE // 30, outer_group=16)
WITH_PARTNERS = replace(FACTORED, partner_mix2_values=SIZE)


def plan(
    uplink: float,
    sizes: MixSizes = SPARSE,
    *,
    own: float | None = None,
    steps_s: tuple[float, ...] = (0.25,) * 4,
    num_members: int = 4,
) -> MixPlan:
    own = uplink if own is None else own
    uplinks = [each for each in (uplink, uplink, uplink, own) if each]
    measured = Measurements(steps_s=steps_s, uplinks=uplinks, own_uplink=own, sync_s=0.0)
    return plan_mixes(LEAST, sizes, measured, num_members)


@pytest.mark.parametrize("uplink", [1e5, 6e5, 2.5e6])
@pytest.mark.parametrize("num_members", [2, 16, 64])
@pytest.mark.parametrize("mix", ["hypercube", "ring", "GlobalM1"])
def test_mixing_fills_its_share_of_the_link(uplink: float, num_members: int, mix: str) -> None:
    sizes = replace(SPARSE, mix=mix)
    made = plan(uplink, sizes, num_members=num_members)
    sent = sizes.mix1_bytes(num_members, made.density or 0.5)
    assert sent / made.period_s / uplink == pytest.approx(LINK_SHARE, abs=0.05)


def test_a_fast_link_gets_the_shortest_rounds_and_the_densest_differences() -> None:
    assert (plan(1e9).times.inner_steps, plan(1e9).density) == (2, 0.5)


def test_a_member_with_a_slow_uplink_keeps_the_period_and_sends_less() -> None:
    slow, usual = plan(1e6, own=4e5), plan(1e6)
    assert slow.times.inner_steps == usual.times.inner_steps
    assert slow.density and usual.density and slow.density < 0.6 * usual.density


def test_an_uplink_that_is_not_measured_is_said_to_be_assumed() -> None:
    assert "assumed" in plan(0).period_reason and "not measured" in plan(0).density_reason


def test_partners_that_are_not_remembered_get_whole_vectors() -> None:
    assert plan(1e6, num_members=16).density and plan(1e6, num_members=17).density is None


def test_a_false_claim_of_slow_steps_lengthens_the_period_within_a_bound() -> None:
    assert plan(1e9, steps_s=(0.25, 0.25, 0.25, 1e9)).times.inner_steps == SLOW_PERIOD_STEPS_MAX


@pytest.mark.parametrize("uplink", [1.0, 1e5, 1e7, 1e15])
@pytest.mark.parametrize("step_s", [1e-9, 0.25, 10.0])
@pytest.mark.parametrize("share", [0.001, 0.02, 1.0])
@pytest.mark.parametrize("sizes", [FACTORED, WITH_PARTNERS])
def test_mix2_blocks_for_at_most_its_share_of_the_time(
    uplink: float, step_s: float, share: float, sizes: MixSizes
) -> None:
    made = plan(uplink, replace(sizes, outer_wait_share=share), steps_s=(step_s,) * 4)
    assert made.mix2_s <= share * made.mix2_rounds * made.period_s
    assert made.mix2_rounds.bit_count() == 1


def test_a_larger_share_gives_more_rounds_a_mix2_and_keeps_the_period() -> None:
    shares = (0.02, 0.1, 0.3, 1.0)
    plans = [plan(1e5, replace(FACTORED, outer_wait_share=share)) for share in shares]
    assert [made.mix2_rounds for made in plans] == [64, 8, 4, 1]
    assert len({made.period_s for made in plans}) == 1


def test_a_larger_share_never_moves_fewer_values_in_a_mix2_with_partners() -> None:
    shares = [percent / 100 for percent in range(1, 101)]
    plans = [plan(1e6, replace(WITH_PARTNERS, outer_wait_share=share)) for share in shares]
    densities = [made.mix2_density or 0.0 for made in plans]
    assert (min(densities), max(densities)) == (1 / 4, 1 / 2)
    moved = [density / made.mix2_rounds for density, made in zip(densities, plans, strict=True)]
    assert moved == sorted(moved)


def test_a_mix2_with_partners_costs_the_same_in_a_larger_swarm() -> None:
    small = plan(1e6, WITH_PARTNERS, num_members=4)
    large = plan(1e6, WITH_PARTNERS, num_members=16)
    assert (large.mix2_s, large.mix2_rounds) == (small.mix2_s, small.mix2_rounds)
