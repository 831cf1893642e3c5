"""Keeps the newest transcripts of the rollout worker for the status."""

import json
from collections import deque

from p2pdiloco_daemon.rl.worker.messages import Transcribed
from p2pdiloco_daemon.rl.worker.worker import RolloutEvent
from p2pdiloco_daemon.status.episodes import EPISODES_MAX, Episode, Turn


class RecentEpisodes:
    def __init__(self) -> None:
        self.newest_first: deque[Episode] = deque(maxlen=EPISODES_MAX)

    def take(self, event: RolloutEvent) -> None:
        if isinstance(event, Transcribed):
            self.newest_first.appendleft(_episode(event))


def _episode(told: Transcribed) -> Episode:
    texts = json.loads(told.texts)
    numbers = [0, *range(told.num_turns - len(texts) // 2 + 1, told.num_turns)]
    turns = zip(numbers, texts[::2], texts[1::2], strict=True)
    return Episode(
        step=told.step,
        trajectory=told.trajectory,
        reward=None if told.has_failed else told.reward,
        is_cut=told.is_cut,
        turns=[Turn(number=n, prompt=prompt, answer=answer) for n, prompt, answer in turns],
    )
