"""A group's answers meet at the dispatcher, whose reward may be slow, fail, or die with it."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

import pytest
import rollout_swarm
from rollout_swarm import ANNA, BERT, GROUP_SIZE, NUM_GROUPS, NUM_TRAJECTORIES, Node, World, swarm

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.timeout import PATIENCE_S
from p2pdiloco.tasks.rl.environments import Ended, Failed, Finished
from p2pdiloco.tasks.rl.environments.guess import Guess
from p2pdiloco.tasks.rl.scoring import Scored, score_episodes

ALL = list(range(NUM_TRAJECTORIES))


class Judge:
    """Ranks the answers of a group, by the number of its call, so that no two calls agree."""

    begin = Guess().begin

    def __init__(self) -> None:
        self.sizes: list[int] = []
        self.down_at: set[PeerId] = set()
        self.caller = ANNA

    def score(self, group: Sequence[Finished]) -> list[Ended | Failed]:
        if self.caller in self.down_at:
            return [Failed("the judge is down")] * len(group)
        self.sizes.append(len(group))
        return [Ended(100 * len(self.sizes) + rank) for rank in range(len(group))]


@pytest.fixture
def judge(monkeypatch: pytest.MonkeyPatch) -> Judge:
    judge, plain = Judge(), rollout_swarm.rollout_config
    monkeypatch.setattr(rollout_swarm, "rollout_config", lambda s: replace(plain(s), task=judge))
    return judge


def run(judge: Judge, group_s: float, script: Callable[[World], Awaitable[None]]) -> None:
    """Runs the script in a swarm whose judge takes `group_s` for each call."""

    def slow_down(node: Node) -> None:
        score = node.dispatcher_._score

        async def slowly(step: int, episodes: Sequence[bytes]) -> tuple[Scored, list[bytes]]:
            await asyncio.sleep(group_s)
            judge.caller = node.me
            return await score(step, episodes)

        node.dispatcher_._score = slowly

    async def main() -> None:
        async with swarm(World()) as world:
            for node in world.nodes.values():
                slow_down(node)
            await script(world)

    run_virtual(main())


def calls_of_groups(world: World) -> list[set[float]]:
    """For each group of step 0 that has reached a learner, the calls that its rewards came from."""
    episodes = [each for node in world.nodes.values() for each in node.episodes if not each.step]
    return [
        {each.reward // 100 for each in episodes if each.trajectory // GROUP_SIZE == group}
        for group in range(NUM_GROUPS)
    ]


def test_a_group_that_several_workers_have_played_is_scored_in_one_call(judge: Judge) -> None:
    async def script(world: World) -> None:
        for node in world.nodes.values():
            node.worker.num_rows = 1
        await world.until_all_have_shares()
        nodes = world.nodes.values()
        played = [{turn.trajectory // GROUP_SIZE for turn in n.worker.played} for n in nodes]
        assert max(Counter(group for each in played for group in each).values()) > 1
        assert judge.sizes == [GROUP_SIZE] * NUM_GROUPS
        assert sorted(map(sorted, calls_of_groups(world))) == [[1], [2], [3], [4]]

    run(judge, 0.0, script)


def test_nobody_loses_patience_with_a_reward_that_takes_minutes(judge: Judge) -> None:
    async def script(world: World) -> None:
        await asyncio.sleep(PATIENCE_S)
        assert world.nodes[ANNA].dispatcher_.status().phase == "scoring"
        await world.until_version(1)
        assert world.learnt(0) == ALL and not world.passed_over
        assert not any(node.notes for node in world.nodes.values())

    run(judge, 1.5 * PATIENCE_S, script)


def test_the_successor_of_a_dispatcher_that_dies_scores_what_the_workers_hold(judge: Judge) -> None:
    async def script(world: World) -> None:
        await asyncio.sleep(25)
        assert 0 < len(judge.sizes) < NUM_GROUPS
        before = world.turns_played(0) - world.nodes[ANNA].worker.played
        ended = {
            trajectory
            for name, node in world.nodes.items()
            for trajectory, (_, is_ended) in node.worker.kept.items()
            if is_ended and name != ANNA
        }
        world.kill(ANNA)
        await world.until_version(1)
        again = world.turns_played(0) - world.nodes[ANNA].worker.played - before
        assert ended and not ended & {turn.trajectory for turn in again}
        assert world.learnt(0) == ALL
        assert all(len(calls) == 1 for calls in calls_of_groups(world))

    run(judge, 10.0, script)


def test_a_node_that_cannot_score_says_why_and_leaves_the_step_to_another(judge: Judge) -> None:
    async def script(world: World) -> None:
        judge.down_at = {ANNA}
        watch = world.nodes[ANNA].watch
        await world.until_version(1)
        assert ANNA in world.aside_until and not world.nodes[BERT].watch.outage
        learnt = [each for node in world.nodes.values() for each in node.episodes]
        assert learnt and not any(each.has_failed for each in learnt)
        await asyncio.sleep(world.aside_until[ANNA] - asyncio.get_running_loop().time() + 0.1)
        assert watch.outage is None

    run(judge, 0.0, script)


@pytest.mark.slow
def test_a_reward_that_fails_everywhere_is_reported_by_all_until_it_works(judge: Judge) -> None:
    async def script(world: World) -> None:
        judge.down_at = set(world.nodes)
        await asyncio.sleep(150)
        outages = [node.watch.outage for node in world.nodes.values()]
        assert all(each and each.reason == "the judge is down" for each in outages)
        assert min(each.num_tries for each in outages) >= 3
        assert not any(node.episodes for node in world.nodes.values())
        judge.down_at = set()
        await world.until_version(1)

    run(judge, 0.0, script)


def test_an_episode_that_has_failed_or_replays_otherwise_is_kept_from_the_reward(
    judge: Judge,
) -> None:
    good, failed, other = (rollout_swarm.episode_of(0, each) for each in range(3))
    group = [good, replace(failed, has_failed=True), replace(other, tokens=(1, *other.tokens[1:]))]
    scored = score_episodes(rollout_swarm.rollout_config(0), group)
    assert [each.has_failed for each in scored.episodes] == [False, True, True]
    assert judge.sizes == [1] and len(scored.failures) == 1
