"""What an adaptive run chooses for given links and step times."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning import adaptive
from p2pdiloco.planning.adaptive import Measurements, Payloads, RoundPlan, Scale, plan_rounds

LEAST = SyncTimes(inner_steps=12, num_fragments=6, overlap_steps=2, quorum=1, grace_factor=0.8)
MBIT = 125_000


def plan(
    millions=10,
    steps_s=(1.0,) * 4,
    mbit=(5,) * 4,
    sync_s=1.0,
    least=LEAST,
    is_dense=False,
    has_nobody_to_send_to=False,
) -> RoundPlan:
    uplinks = [each * MBIT for each in mbit]
    scale = Scale(
        num_members=len(steps_s),
        effective_members=len(steps_s),
        has_spreader=False,
        own_step_s=steps_s[0],
        run_s=1e5,
        steers=False,
    )
    measured = Measurements(
        steps_s=steps_s,
        uplinks=uplinks,
        own_uplink=uplinks[0] if uplinks else 0.0,
        sync_s=sync_s,
        scale=scale,
        has_nobody_to_send_to=has_nobody_to_send_to,
    )
    payloads = Payloads(num_values=millions * 10**6, density=1 / 32, largest_share=1 / 6)
    if is_dense:
        payloads = replace(payloads, density=None, dense_bytes=payloads.num_values)
    return plan_rounds(least, payloads, measured)


def test_links_that_keep_up_leave_the_period_of_the_spec() -> None:
    assert plan().times == LEAST


@pytest.mark.parametrize("millions", [1, 20, 135])
def test_an_owner_who_trains_alone_merges_at_the_highest_density(millions: int) -> None:
    alone = plan(millions, steps_s=(1.0,), mbit=(), has_nobody_to_send_to=True)
    assert alone.density == adaptive.DENSITY_MAX
    assert plan(millions, steps_s=(1.0,), mbit=()).density == 1 / 32


@pytest.mark.parametrize("is_dense", [False, True])
def test_a_slow_merge_lengthens_h_and_tau_and_leaves_the_grace_window(is_dense: bool) -> None:
    slow = plan(millions=1, sync_s=24.0, is_dense=is_dense)
    assert (slow.times.inner_steps, slow.times.overlap_steps) == (30, 24)
    assert slow.grace_s == plan().grace_s > 2 * slow.pace_s
    assert "a merge takes 24.0 s" in slow.period_reason


def test_scarcer_links_first_bring_sparser_payloads_and_then_a_longer_period() -> None:
    large, huge = plan(millions=50), plan(millions=500, mbit=(1,) * 4)
    assert plan().period_s == large.period_s < huge.period_s
    assert plan().density > large.density > huge.density == adaptive.DENSITY_MIN


def test_one_slow_link_thins_its_own_payloads_and_changes_nothing_for_others() -> None:
    assert plan(mbit=(0.5, 5, 5, 5)).density < plan().density
    assert plan(mbit=(5, 5, 5, 0.5)) == plan()


def test_until_an_uplink_is_measured_dense_payloads_fit_an_assumed_one() -> None:
    unmeasured = plan(mbit=(), is_dense=True)
    assert unmeasured.times == plan(mbit=(5,) * 4, is_dense=True).times != LEAST
    assert "an assumed uplink of 5.0 Mbit/s" in unmeasured.period_reason


def test_until_an_uplink_is_measured_sparse_payloads_have_the_density_of_the_spec() -> None:
    unmeasured = plan(mbit=())
    assert (unmeasured.times, unmeasured.density) == (LEAST, 1 / 32)


def test_the_learner_with_most_of_the_throughput_sets_the_pace() -> None:
    chosen = plan(steps_s=(10.0, 10.0, 3.0, 1.0))
    assert chosen.pace_s == 1.0
    assert chosen.is_due(0, 1, [(1, 10.0), (1, 10.0), (4, 3.0), (11, 1.0)])
    assert not chosen.is_due(0, 1, [(1, 10.0), (1, 10.0), (4, 3.0), (10, 1.0)])


def test_a_member_that_claims_speed_and_makes_no_steps_blocks_no_round() -> None:
    chosen = plan(steps_s=(1.0, 1.0, 1e-9))
    assert chosen.is_due(0, 1, [(12, 1.0), (12, 1.0), (0, 1e-9)])


@pytest.mark.parametrize(("num_embedded", "density"), [(1, 1 / 4), (100, 1 / 16), (400, 1 / 32)])
def test_only_a_small_embedding_is_sent_denser(num_embedded: int, density: float) -> None:
    payloads = Payloads(num_values=800, density=1 / 32, num_embedding_values=num_embedded)
    assert [payloads.density_of(p, 1 / 32) for p in (0, 1)] == [density, 1 / 32]


CLAIMS = st.lists(st.floats(0, 1e9, exclude_min=True), min_size=1, max_size=5)


@given(CLAIMS, CLAIMS, st.floats(0, 1e6))
def test_any_claims_of_peers_give_a_usable_plan(steps_s, mbit, sync_s) -> None:
    chosen = plan(steps_s=steps_s, mbit=mbit, sync_s=sync_s)
    assert chosen.times.inner_steps >= LEAST.inner_steps
    assert adaptive.DENSITY_MIN <= chosen.density <= adaptive.DENSITY_MAX
