"""How the plan allows for the processor time of merges."""

import pytest

from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning import cpu_budget
from p2pdiloco.planning.adaptive import Measurements, Payloads, RoundPlan, Scale, plan_rounds
from p2pdiloco.planning.cpu_budget import MergeWork
from p2pdiloco.planning.gain import MERGES_MIN
from p2pdiloco.planning.link_budget import DENSITY_MAX, PERIOD_LONG_S
from p2pdiloco.protocol.trust.merge_limits import STEPS_RATIO_MAX

LEAST = SyncTimes(inner_steps=4, num_fragments=4, overlap_steps=2, quorum=1, grace_factor=0.8)
ADAPTER = Payloads(num_values=20_000_000, density=1 / 32, largest_share=0.25)
NIGHT_S = 30_000.0
UPLINK = 2.5e6


def plan(steps_s=(1.0, 1.0), run_s=NIGHT_S, steers=True, **more) -> RoundPlan:
    scale = Scale(
        num_members=len(steps_s),
        effective_members=len(steps_s),
        has_spreader=False,
        own_step_s=steps_s[0],
        run_s=run_s,
        steers=steers,
    )
    uplinks = [UPLINK] * len(steps_s)
    measured = Measurements(
        steps_s=steps_s, uplinks=uplinks, own_uplink=UPLINK, sync_s=0.1, scale=scale, **more
    )
    return plan_rounds(LEAST, ADAPTER, measured)


def cpu_share(chosen: RoundPlan) -> float:
    return MergeWork(ADAPTER.num_values, DENSITY_MAX, 2).member_s / chosen.period_s


def test_merges_that_fit_a_spare_core_change_nothing() -> None:
    assert plan().times.inner_steps == LEAST.inner_steps


def test_fast_steps_do_not_overload_the_worker_thread() -> None:
    assert cpu_share(plan((0.1, 0.1))) == pytest.approx(cpu_budget.WORKER_SHARE, rel=0.05)


def test_merges_take_a_few_percent_of_a_core_that_also_trains() -> None:
    chosen = plan(crowded_steps_s=(1.0, 1.0))
    assert 0.02 < cpu_share(chosen) < 0.04
    assert "CPU time" in chosen.period_reason


def test_a_short_run_on_crowded_cores_still_gets_enough_merges() -> None:
    assert plan(run_s=200, crowded_steps_s=(1.0, 1.0)).period_s == 200 / MERGES_MIN


def test_a_slow_member_without_a_spare_core_does_not_hold_up_fast_ones() -> None:
    steps_s = (1.0, 1.0, 20.0)
    assert plan(steps_s, crowded_steps_s=(20.0,)) == plan(steps_s)


def test_the_period_of_a_lone_member_grows_and_leaves_its_batch_and_rates() -> None:
    plans = [plan((1.0,), alone_s=alone_s) for alone_s in (0, 30, 100, NIGHT_S)]
    assert [each.period_s for each in plans] == [4, 4, 10, PERIOD_LONG_S]
    assert len({(each.batch_factor, each.rate_factor) for each in plans}) == 1
    assert plans[-1].density == DENSITY_MAX


def test_a_lone_script_keeps_its_period() -> None:
    assert plan((1.0,), steers=False, alone_s=NIGHT_S) == plan((1.0,), steers=False)


def test_all_steps_of_a_lengthened_period_count_even_if_it_is_put_off() -> None:
    chosen = plan((0.02,), alone_s=NIGHT_S, crowded_steps_s=(0.02,))
    assert 2 * chosen.times.inner_steps < STEPS_RATIO_MAX * LEAST.inner_steps
