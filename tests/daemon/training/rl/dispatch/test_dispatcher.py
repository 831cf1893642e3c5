"""Steps that are rolled out and shared while workers break, die and fall silent, and dispatchers
are replaced: every trajectory is learnt from once, and the next step comes."""

import asyncio
import logging
import random

import pytest
import rollout_swarm
from cases import exhaustive
from rollout_swarm import (
    ANNA,
    BERT,
    CLEO,
    NUM_TRAJECTORIES,
    World,
    episode_of,
    swarm,
)
from seeds import seeds

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.tasks.rl.dispatch.step_size import StepSize
from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco_daemon.training.rl.dispatch.worker_replies import LOAD_S

ALL = list(range(NUM_TRAJECTORIES))


def num_turns(step: int) -> int:
    return sum(len(episode_of(step, trajectory).answers) for trajectory in ALL)


def test_steps_follow_each_other_and_each_trajectory_is_learnt_from_once() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await world.until_version(3)
            for step in range(3):
                assert world.learnt(step) == ALL
                played = world.turns_played(step)
                assert played.total() == num_turns(step)
            assert all(node.worker.played for node in world.nodes.values())

    run_virtual(script())


def test_a_worker_that_dies_in_mid_turn_costs_time_only() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await asyncio.sleep(1.5)
            world.nodes[BERT].worker.is_up = False
            await asyncio.sleep(2)
            world.nodes[BERT].worker.is_up = True
            await world.until_version(2)
            assert world.learnt(0) == world.learnt(1) == ALL

    run_virtual(script())


@pytest.mark.parametrize("after_s", [exhaustive(0.7), 2.5, exhaustive(4.5), exhaustive(5.8)])
def test_a_dispatcher_that_dies_in_mid_step_is_replaced(after_s: float) -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await asyncio.sleep(after_s)
            assert world.version == 0
            world.kill(ANNA)
            await world.until_version(2)
            alive = [world.nodes[name] for name in (BERT, CLEO)]
            learnt = [t for node in alive for step, of in node.learnt if step == 0 for t in of]
            assert len(learnt) == len(set(learnt))
            assert set(world.learnt(0)) == set(ALL)

    run_virtual(script())


def test_what_workers_hold_is_not_generated_again_for_a_new_dispatcher() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            for node in world.nodes.values():
                node.worker.turn_s = 1.0 if node.me != ANNA else 60.0
            await asyncio.sleep(2.9)
            before = world.turns_played(0)
            assert before
            world.kill(ANNA)
            await world.until_version(1)
            again = [turn for turn, n in world.turns_played(0).items() if n > 1]
            assert not again

    run_virtual(script())


def test_what_a_worker_shows_counts_and_not_what_it_says_to_hold() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            for node in world.nodes.values():
                node.worker.turn_s = 1.0 if node.me != ANNA else 60.0
            world.nodes[CLEO].worker.manner = "claims ends"
            await asyncio.sleep(1.9)
            assert world.nodes[CLEO].worker.kept
            world.kill(ANNA)
            await world.until_version(1)
            assert set(world.learnt(0)) == set(ALL)

    run_virtual(script())


@pytest.mark.parametrize("manner", ["rubbish", "unknown token"])
def test_what_a_worker_shows_of_many_trajectories_is_told_of_once(
    manner: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def script() -> list[str]:
        async with swarm(World()) as world:
            for node in world.nodes.values():
                node.worker.turn_s = 1.0 if node.me != ANNA else 60.0
            await asyncio.sleep(1.9)
            cleo = world.nodes[CLEO].worker
            assert len(cleo.kept) > 1
            cleo.manner = manner
            world.kill(ANNA)
            await asyncio.sleep(20.0)
            return world.nodes[BERT].notes

    with caplog.at_level(logging.INFO):
        notes = run_virtual(script())
    told = [*notes, *(record.message for record in caplog.records)]
    assert sum("that it claims to hold" in text for text in told) == 1


def test_two_dispatchers_at_once_count_nothing_twice() -> None:
    async def script() -> None:
        world = World()
        world.claims = {BERT: BERT}
        async with swarm(world):
            await asyncio.sleep(7)
            world.claims.clear()
            await world.until_version(2)
            for node in world.nodes.values():
                of_node = [t for step, of in node.learnt if step == 0 for t in of]
                assert len(of_node) == len(set(of_node))

    run_virtual(script())


@pytest.mark.parametrize("manner", ["rubbish", "unknown token"])
def test_a_worker_whose_turns_are_malformed_is_named_and_they_are_run_again(manner: str) -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            world.nodes[CLEO].worker.manner = manner
            await world.until_version(1)
            notes = world.nodes[ANNA].notes
            assert any("cleo sent a malformed turn" in note for note in notes)
            assert not any("bert" in note for note in notes)
            assert world.learnt(0) == ALL
            assert not [node.blamed for node in world.nodes.values() if node.blamed]
            workers = world.nodes[ANNA].dispatcher_.status().workers
            assert [worker.peer for worker in workers if worker.failures] == [CLEO]

    run_virtual(script())


@pytest.mark.slow
def test_a_worker_that_is_silent_is_suspended_and_its_turns_are_run_again() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            world.nodes[CLEO].worker.manner = "silent"
            await world.until_version(1)
            assert world.learnt(0) == ALL
            workers = world.nodes[ANNA].dispatcher_.status().workers
            [cleo] = [worker for worker in workers if worker.peer == CLEO]
            assert cleo.failures
            assert cleo.turns == 0

    run_virtual(script())


@pytest.mark.exhaustive
def test_who_is_not_asked_for_turns_hears_all_the_same_that_somebody_dispatches() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            world.nodes[CLEO].worker.manner = "rubbish"
            for name in (ANNA, BERT):
                world.nodes[name].worker.turn_s = 60.0
            await asyncio.sleep(150)
            assert world.version == 0
            assert not world.nodes[CLEO].learnt
            assert not world.passed_over

    run_virtual(script())


@pytest.mark.exhaustive
def test_a_worker_that_cannot_be_reached_any_more_is_lost() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await asyncio.sleep(1.5)
            world.deaf.add(CLEO)
            await asyncio.sleep(40)
            world.deaf.clear()
            whole = world.version + 1
            await world.until_version(whole + 1)
            assert world.learnt(whole) == ALL

    run_virtual(script())


def test_a_malformed_share_is_refused_and_its_sender_blamed() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            world.nodes[ANNA].worker.manner = "unknown token"  # nobody checks its own
            await asyncio.sleep(30)
            blamed = world.nodes[BERT].blamed + world.nodes[CLEO].blamed
            assert blamed
            assert {peer for peer, _ in blamed} == {ANNA}
            assert world.learnt(0) != ALL

    run_virtual(script())


def test_a_joiner_in_mid_step_takes_part_at_once_in_turns_and_in_the_next_shares() -> None:
    async def script() -> None:
        world = World(names=(ANNA, BERT))
        async with swarm(world):
            await asyncio.sleep(1.5)
            joiner = world.start(CLEO)
            await world.until_version(2)
            assert joiner.worker.played
            assert any(step == 1 and of for step, of in joiner.learnt)
            assert world.learnt(1) == ALL

    run_virtual(script())


def test_a_joiner_that_has_no_share_is_patient_while_the_others_learn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rollout_swarm, "LEARN_S", 1e6)

    async def script() -> None:
        async with swarm(World(names=(ANNA, BERT))) as world:
            await world.until_all_have_shares()
            joiner = world.start(CLEO)
            await asyncio.sleep(300)
            assert not joiner.learnt
            assert not world.passed_over

    run_virtual(script())


def test_a_member_that_leaves_before_its_share_leaves_no_gap() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await asyncio.sleep(1.5)
            world.kill(CLEO)
            await world.until_version(1)
            assert world.learnt(0) == ALL

    run_virtual(script())


def test_when_all_who_took_shares_are_gone_the_rest_learns_them() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await world.until_all_have_shares()
            world.kill(BERT)
            world.kill(CLEO)
            world.nodes[ANNA].stop()  # its learner has lost its share, too
            world.nodes[ANNA].receiver.learner_started()
            await world.until_version(1)

    run_virtual(script())


@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_no_step_hangs_whatever_dies_and_comes_back(seed: int) -> None:
    rng = random.Random(seed)

    async def trouble(world: World) -> None:
        name = rng.choice(sorted(world.nodes))
        match rng.randrange(4):
            case 0 if len(world.dead) < 2 and name not in world.dead:
                world.kill(name)
                await asyncio.sleep(rng.uniform(0, 12))
                world.start(name)
            case 1:
                worker = world.nodes[name].worker
                worker.is_up = False
                await asyncio.sleep(rng.uniform(0, 12))
                worker.is_up = True
            case 2:
                world.deaf.add(name)
                await asyncio.sleep(rng.uniform(0, 12))
                world.deaf.discard(name)
            case _:
                world.claims[name] = name
                await asyncio.sleep(rng.uniform(0, 12))
                world.claims.pop(name, None)

    async def script() -> None:
        async with swarm(World()) as world:
            for _ in range(12):
                await asyncio.sleep(rng.uniform(0, 6))
                await trouble(world)
            await world.until_version(world.version + 2, 300)
            assert world.learnt(world.version - 1) == ALL
            for node in world.nodes.values():
                for step in range(world.version):
                    learnt = [t for of, share in node.learnt if of == step for t in share]
                    assert len(learnt) == len(set(learnt))

    run_virtual(script())


def test_a_step_of_another_lineage_is_rolled_out_anew() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await asyncio.sleep(2.5)
            before = world.turns_played(0)
            assert before
            for node in world.nodes.values():
                node.head = "theirs"
                node.worker.install(0)
            await world.until_version(1)
            again = world.turns_played(0)
            assert all(again[turn] > num for turn, num in before.items())
            assert world.learnt(0) == ALL

    run_virtual(script())


def test_a_dispatcher_that_is_stopped_cancels_every_request() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await asyncio.sleep(1.5)
            assert any(node.worker.num_running for node in world.nodes.values())
            status = world.nodes[ANNA].dispatcher_.status()
            assert (status.step, status.phase) == (0, "rolling out")
            assert sum(status.trajectories.values()) == NUM_TRAJECTORIES
            world.running[ANNA].cancel()
            await asyncio.sleep(0)
            await asyncio.sleep(0.01)
            assert not any(node.worker.num_running for node in world.nodes.values())

    run_virtual(script())


def test_the_dispatcher_drafts_from_the_others_episodes_and_they_from_their_shares() -> None:
    async def script() -> None:
        async with swarm(World()) as world:
            await world.until_all_have_shares()
            anna, *others = world.nodes.values()
            ended = [t for t in ALL if anna.worker.kept.get(t, (0, False))[1]]
            drafted = [unpack(data).trajectory for data in anna.worker.drafted_from]
            assert drafted and sorted(drafted + ended) == ALL
            for node in others:
                assert list(map(unpack, node.worker.drafted_from)) == node.episodes

    run_virtual(script())


def test_the_step_follows_the_workers_and_every_learner_hears_its_size(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Two rows of each worker are useful, so three workers call for a step and a half."""
    monkeypatch.setattr(rollout_swarm, "STEP_SIZE", StepSize(NUM_TRAJECTORIES, growth_max=8))

    async def script() -> None:
        async with swarm(World()) as world:
            await world.until_version(2)
            world.kill(CLEO)
            await world.until_version(4)
            for step, growth in ((0, 1), (1, 2), (3, 1)):
                assert world.learnt(step) == list(range(growth * NUM_TRAJECTORIES))
                assert {world.nodes[name].growths[step] for name in (ANNA, BERT)} == {growth}

    run_virtual(script())


def test_a_silent_worker_costs_a_growing_step_one_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rollout_swarm, "STEP_SIZE", StepSize(NUM_TRAJECTORIES, growth_max=8))

    async def script() -> None:
        async with swarm(World()) as world:
            await world.until_version(3)
            world.deaf.add(CLEO)
            await asyncio.sleep(LOAD_S + 1)
            assert world.nodes[BERT].worker.num_running + world.nodes[ANNA].worker.num_running

    run_virtual(script())
