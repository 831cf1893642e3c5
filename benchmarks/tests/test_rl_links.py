"""Whole nodes of an rl run on slow uplinks, in virtual time."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.rl.links import Workload, measure
from p2pdiloco.strategies.quorum.round import GATHER_MIN_S

SHORT = Workload(rollouts_s=8.0, num_groups=2, steps=(0, 3))


@pytest.mark.parametrize(
    ("workload", "is_dense"),
    [
        (SHORT, False),
        (replace(SHORT, uplink_mbit_s=100.0, num_values=5e6), True),
        (replace(SHORT, uplink_mbit_s=1.0), False),
        (replace(SHORT, sync={"wire": "int8"}), True),
    ],
    ids=["10 Mbit/s", "100 Mbit/s", "1 Mbit/s", "a dense codec"],
)
def test_every_round_merges_every_member(
    tmp_path: Path, workload: Workload, is_dense: bool
) -> None:
    found = measure(workload, 2, tmp_path)
    assert found["members"] == 2 and (found["merge_density"] == 1) == is_dense


def test_no_round_waits_for_a_member_whose_share_is_empty(tmp_path: Path) -> None:
    found = measure(replace(SHORT, num_groups=1, num_values=1e5, steps=(1, 4)), 2, tmp_path)
    assert found["members"] == 1 and found["step_s"] < GATHER_MIN_S / 2


@pytest.mark.exhaustive
def test_four_members_on_home_links_train_over_three_times_the_samples(tmp_path: Path) -> None:
    workload = Workload(steps=(2, 5))
    one, four = (measure(workload, n, tmp_path / str(n))["samples_per_hour"] for n in (1, 4))
    assert four >= 3.2 * one
