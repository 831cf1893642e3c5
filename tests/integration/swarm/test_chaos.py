"""Episodes of chaos for one swarm of real daemons; see `benchmarks.faults.chaos`.

Each seed kills, stops, cuts off and starves nodes, then waits until all is well again. A seed that
fails says what it did; `python -m benchmarks.faults.chaos --seed N` repeats it. Faults
that the machine does not allow are left out, never in CI.
"""

import asyncio
import os

import pytest

from benchmarks.harness.chaos.episodes import NUM_NODES, START_S, play, settle_and_leave
from benchmarks.harness.chaos.faults import FAULTS_MAX, RESTARTS, Kind, draw
from benchmarks.harness.chaos.swarm import running_chaos_swarm
from benchmarks.harness.chaos.watch import Watch
from benchmarks.harness.small_run import FIXED_ROUNDS, SPEC_WITH_DATA

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(3600)]

FIRST_SEEDS = (1, 4)
"""A node sleeps, a disk is full, and the swarm is cut in half."""
MORE_SEEDS = (0, 5, 10, 14, 15)
"""They have all other kinds of fault. Seed 5 once found a bug."""
SEEDS = FIRST_SEEDS + MORE_SEEDS


@pytest.mark.parametrize(
    ("spec", "seeds"),
    [
        pytest.param(SPEC_WITH_DATA, FIRST_SEEDS, id="new"),
        pytest.param(SPEC_WITH_DATA, MORE_SEEDS, id="new-more", marks=pytest.mark.exhaustive),
        pytest.param(FIXED_ROUNDS, (2,), id="fixed", marks=pytest.mark.exhaustive),
    ],
)
def test_the_swarm_survives_agrees_and_leaves_nothing_behind(
    spec: str, seeds: tuple[int, ...]
) -> None:
    with running_chaos_swarm(NUM_NODES, spec) as swarm:
        if swarm.missing and "CI" in os.environ:
            pytest.fail(f"all faults are required here, but {'; '.join(swarm.missing)}")
        watch = Watch(swarm)
        asyncio.run(watch.heals({}, START_S))
        for seed in seeds:
            episode = asyncio.run(play(swarm, watch, seed))
            assert [*episode.faults, *episode.left_out]
        asyncio.run(settle_and_leave(swarm, watch))


# -------------------------------------------------------------------- the draw


NAMES = [f"node-{number}" for number in range(1, NUM_NODES + 1)]


def test_a_seed_draws_the_same_faults_again() -> None:
    assert draw(7, NAMES) == draw(7, NAMES)
    assert len({draw(seed, NAMES) for seed in range(100)}) == 100


def test_the_seeds_of_this_test_have_every_kind_of_fault() -> None:
    assert {fault.kind for seed in SEEDS for fault in draw(seed, NAMES)} == set(Kind)


def test_they_cut_off_single_nodes_and_half_of_the_swarm() -> None:
    faults = [fault for seed in SEEDS for fault in draw(seed, NAMES)]
    assert {len(f.nodes) for f in faults if f.kind is Kind.CUT_OFF} == {1, NUM_NODES // 2}


def test_no_node_has_two_faults_at_once_and_one_is_spared_unless_all_are_killed() -> None:
    for seed in range(200):
        faults = draw(seed, NAMES)
        struck = [name for fault in faults for name in fault.nodes]
        assert len(struck) == len(set(struck))
        assert len(faults) <= FAULTS_MAX
        assert sum(fault.kind in RESTARTS for fault in faults) <= 1
        assert len(struck) < NUM_NODES or [f.kind for f in faults] == [Kind.KILL_ALL]
