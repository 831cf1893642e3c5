"""What the status shows of the episodes in a node's shares."""

import asyncio
from dataclasses import replace

from rollout_swarm import rollout_config

from p2pdiloco.tasks.rl.episodes import Answer, Episode, pack
from p2pdiloco_daemon.status import workers as shown
from p2pdiloco_daemon.training.rl.results import PART_CHARACTERS_MAX, RecentEpisodes


def episode_of(*texts: str) -> Episode:
    """Every second text is an answer."""
    answers = [
        Answer(len("".join(texts[:i])), (-1.0,) * len(texts[i]), (0,) * len(texts[i]))
        for i in range(1, len(texts), 2)
    ]
    tokens = tuple("".join(texts).encode())
    return Episode(step=3, trajectory=5, tokens=tokens, answers=tuple(answers), reward=-2.5)


def after(*episodes: Episode) -> list[shown.Episode]:
    recent = RecentEpisodes(rollout_config)
    asyncio.run(recent.take(3, list(map(pack, episodes))))
    return list(recent.newest_first)


def test_prompt_and_answer_are_apart_and_a_failed_episode_has_no_reward() -> None:
    good = episode_of("1+1=", "2")
    newest, oldest = after(good, replace(good, reward=0.0, has_failed=True))
    assert (newest.reward, oldest.reward) == (None, -2.5)
    assert oldest.turns == [shown.Turn(number=0, prompt="1+1=", answer="2")]


def test_a_long_episode_loses_its_middle() -> None:
    [episode] = after(episode_of("<" + "x" * 9000 + ">", "0", *"a1b2c3d4e5"))
    assert [(t.number, t.answer) for t in episode.turns] == [(n, str(n)) for n in (0, 3, 4, 5)]
    prompt = episode.turns[0].prompt
    assert (prompt[0], prompt[-1], len(prompt)) == ("<", ">", PART_CHARACTERS_MAX)


def test_few_episodes_are_decoded_and_kept() -> None:
    many = [episode_of("a", "b")] * 20
    assert len(after(*many)) == shown.EPISODES_MAX


def test_the_episodes_that_a_rollback_has_undone_are_no_longer_shown() -> None:
    recent = RecentEpisodes(rollout_config)
    for step in (2, 3, 4, 5):
        asyncio.run(recent.take(step, [pack(replace(episode_of("a", "b"), step=step))]))
    recent.on_version(3)
    assert [episode.step for episode in recent.newest_first] == [3, 2]
