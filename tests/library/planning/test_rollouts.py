"""The plan of an RL run keeps H, and thins payloads only as far as the links demand."""

from collections.abc import Sequence

import pytest

from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning.adaptive import Measurements, Payloads
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.planning.rollouts import WAIT_SHARE, RolloutPlan, plan_waits

TIMES = SyncTimes(inner_steps=2, num_fragments=1, overlap_steps=1, quorum=1, grace_factor=0.8)
LEAST = 1 / 16


def plan(mbit_s: Sequence[float], work_s: float, density: float | None = LEAST) -> RolloutPlan:
    """The plan of the first member, for 18 M values."""
    uplinks = [each * 1e6 / 8 for each in mbit_s]
    measured = Measurements(
        steps_s=[], uplinks=[*filter(None, uplinks)], own_uplink=uplinks[0], sync_s=0.0
    )
    payloads = Payloads(num_values=18_000_000, density=density)
    return plan_waits(TIMES, payloads, measured, len(uplinks), work_s)


@pytest.mark.parametrize(("mbit_s", "work_s"), [([1000] * 4, 0), ([10] * 4, 600), ([1], 1)])
def test_fast_links_long_steps_and_a_lone_member_send_all_values(
    mbit_s: list[float], work_s: float
) -> None:
    assert plan(mbit_s, work_s).density == DENSE


@pytest.mark.parametrize("mbit_s", [[10] * 4, [50, 50, 50, 15], [10, 200, 200, 200]])
def test_the_slowest_uplink_holds_up_a_step_by_its_share_at_most(mbit_s: list[float]) -> None:
    found = plan(mbit_s, 60)
    assert found.density and LEAST < found.density < DENSE
    assert found.wait_s <= WAIT_SHARE * 60 and found.times == TIMES


@pytest.mark.parametrize("mbit_s", [[0.5, 0.5], [0, 0]], ids=["slow", "not measured"])
def test_the_runs_density_is_the_least_and_the_round_is_given_its_time(mbit_s: list[float]) -> None:
    found = plan(mbit_s, 1)
    assert found.density == LEAST and found.period_s > found.wait_s > 2


def test_a_dense_codec_is_given_the_time_of_its_uploads() -> None:
    found = plan([10, 10], 1, density=None)
    assert found.density is None and found.wait_s > 2 * 14.4
