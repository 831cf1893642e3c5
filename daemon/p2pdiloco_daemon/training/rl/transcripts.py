"""Shortened transcripts of the episodes in a node's shares, for the status page."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from itertools import pairwise

from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.episodes import Episode, unpack
from p2pdiloco_daemon.status import workers as shown

PARTS_MAX = 8
"""The most texts in a transcript: the prompt, the first answer, and the last three exchanges."""
PART_CHARACTERS_MAX = 500
"""The longest text in a transcript. All transcripts on the page then take at most 32,000
characters."""


class RecentEpisodes:
    """The latest transcripts. `rulebook_of` gives a step's rules, and runs in a thread."""

    def __init__(self, rulebook_of: Callable[[int], RolloutConfig]) -> None:
        self._rulebook_of = rulebook_of
        self.newest_first: deque[shown.Episode] = deque(maxlen=shown.EPISODES_MAX)

    async def take(self, step: int, share: Sequence[bytes]) -> None:
        """Adds as many of a share's packed episodes as the page shows."""

        def transcripts() -> list[shown.Episode]:
            rules = self._rulebook_of(step)
            decode = (rules.format or rules.tokenizer).decode
            return [_transcript(unpack(data), decode) for data in share[: shown.EPISODES_MAX]]

        self.newest_first.extendleft(await asyncio.to_thread(transcripts))

    def on_version(self, version: int) -> None:
        """Drops the episodes of the steps that a rollback to this version has undone."""
        while self.newest_first and self.newest_first[0].step > version:
            self.newest_first.popleft()


def _transcript(episode: Episode, decode: Callable[[Sequence[int]], str]) -> shown.Episode:
    """Returns a shortened transcript of the episode's first turn and its last few."""
    edges = [0, *(edge for answer in episode.answers for edge in (answer.start, answer.end))]
    spans = list(pairwise(edges))
    kept = spans[:2] + spans[2:][2 - PARTS_MAX :]
    texts = [_shortened(decode(episode.tokens[start:end])) for start, end in kept]
    num_turns = len(episode.answers)
    numbers = [0, *range(num_turns - len(texts) // 2 + 1, num_turns)]
    turns = zip(numbers, texts[::2], texts[1::2], strict=True)
    return shown.Episode(
        step=episode.step,
        trajectory=episode.trajectory,
        reward=None if episode.has_failed else episode.reward,
        is_cut=episode.is_cut,
        turns=[shown.Turn(number=n, prompt=prompt, answer=answer) for n, prompt, answer in turns],
    )


def _shortened(text: str) -> str:
    """Cuts a text, keeping more of its end, where a prompt's question and an answer's result
    are."""
    head = PART_CHARACTERS_MAX // 3
    if len(text) <= PART_CHARACTERS_MAX:
        return text
    return f"{text[:head]} […] {text[head + 5 - PART_CHARACTERS_MAX :]}"
