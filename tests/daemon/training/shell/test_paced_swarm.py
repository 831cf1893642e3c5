"""A swarm that leaves slack, in virtual time: merges wait for a busy machine, but not for ever."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import pytest
from cases import exhaustive
from tiny_run import TIMES, A, B, Swarm, fixed_run, play_swarm

from benchmarks.harness.virtual_swarm import VirtualNode
from p2pdiloco.pacing.policies import Pressure
from p2pdiloco.protocol import events
from p2pdiloco.protocol.learning import pace
from tests.daemon.training.reporting.test_status import report_of

H, SLACK = TIMES.inner_steps, 4
LAG = 2
"""Steps that pass between a learner's word and the snapshot that answers it."""
PACED = fixed_run(pacing="pressure-gate", slack_steps=SLACK)


async def press(living: VirtualNode, *spells: tuple[float, float]) -> None:
    """Other programs use so much of the machine, for so many seconds each, over and over."""
    while True:
        for owner, seconds in spells:
            living.shell.post(events.MachineMeasured(Pressure(owner=owner)))
            await asyncio.sleep(seconds)


def periods(living: VirtualNode, after_version: int = 3) -> Sequence[int]:
    """Inner steps of the median contributor, of every merge after the first ones."""
    chains = [register.chain for register in living.node.state.registers]
    return [r.period_steps for chain in chains if chain for r in chain.records[after_version:]]


@pytest.mark.exhaustive
def test_periods_stay_in_their_bounds_and_keep_their_mean(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(2)
        busy = swarm.nodes[B]
        busy.tasks.create_task(press(busy, (0.9, 5.0), (0.1, 4.0)))
        await swarm.train(240)
        found = periods(swarm.nodes[A])
        assert len(found) > 60
        assert len(set(found)) > 3
        assert min(found) >= H - SLACK
        assert max(found) <= H + SLACK + LAG
        assert fmean(found) == pytest.approx(H, abs=LAG)

    play_swarm(tmp_path, scenario, PACED)


@pytest.mark.slow
def test_replicas_stay_bit_identical_over_periods_that_vary(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(2)
        busy = swarm.nodes[B]
        busy.tasks.create_task(press(busy, (0.9, 3.0), (0.1, 5.0)))
        await swarm.train(60)
        await swarm.kill(B)
        await swarm.train(30)
        swarm.start(B)
        await swarm.train(30)
        await swarm.settle()
        a, b = swarm.nodes[A], swarm.nodes[B]
        assert a.digests == b.digests and None not in a.digests
        assert len(set(periods(a))) > 2
        assert all(r.mended_at is None for n in (a, b) for r in n.node.state.registers)

    play_swarm(tmp_path, scenario, PACED)


def test_a_machine_that_is_always_busy_is_merged_all_the_same(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(2)
        busy = swarm.nodes[B]
        busy.tasks.create_task(press(busy, (0.9, 1.0)))
        await swarm.train(120)
        assert fmean(periods(swarm.nodes[A])) == pytest.approx(H, abs=LAG)
        assert busy.node.state.ledger.totals().merged > 0

    play_swarm(tmp_path, scenario, PACED)


@pytest.mark.parametrize("busy_one", [A, exhaustive(B)])
def test_a_busy_machine_gets_its_time_whoever_is_the_synchronizer(
    tmp_path: Path, busy_one: str
) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(2)
        busy = swarm.nodes[busy_one]
        busy.tasks.create_task(press(busy, (0.9, 1.0)))
        await swarm.train(10)
        state, offsets = busy.node.state, set[int]()
        for _ in range(60):
            await swarm.train(1)
            offsets.update(pace.offset(state, register) for register in state.registers)
        assert offsets == {SLACK}

    play_swarm(tmp_path, scenario, PACED)


def test_the_page_says_what_the_next_sync_waits_for(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(30)
        for living in swarm.nodes.values():
            living.shell.post(events.MachineMeasured(Pressure(owner=0.9)))
        sentences, reporter = set[str](), report_of(swarm.nodes[A])
        for _ in range(40):
            await swarm.train(0.5)
            pacing = reporter.status().pacing
            assert pacing and pacing.policy == "pressure-gate"
            assert pacing.pressure["owner"] == 0.9
            assert len(pacing.fragments) == TIMES.num_fragments
            sentences.add(pacing.sentence.partition(" at step ")[2].partition("because ")[2])
        assert "other programs is at 0.90, the limit 0.60" in sentences

    play_swarm(tmp_path, scenario, PACED)


def test_a_run_without_slack_has_nothing_to_say_of_it(tmp_path: Path) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(5)
        assert report_of(swarm.nodes[A]).status().pacing is None

    play_swarm(tmp_path, scenario)
