"""Shortened transcripts of a worker's episodes, for the status page.

The rollout worker decodes them, as it has the tokenizer and is not the daemon's event loop.
"""

import json
from collections.abc import Callable, Sequence
from itertools import pairwise
from math import inf

from p2pdiloco.tasks.rl.episodes import Episode, unpack
from p2pdiloco_daemon.training.rl.worker.messages import Message, Transcribed, TurnPlayed

PERIOD_S = 0.25
"""The shortest time between two transcripts. The page shows only a few."""
PARTS_MAX = 8
"""The most texts in a transcript: the prompt, the first answer, and the last three exchanges."""
PART_CHARACTERS_MAX = 500
"""The longest text in a transcript. All transcripts on the page then take at most 32,000
characters."""

Decode = Callable[[Sequence[int]], str]


class Transcriber:
    """Passes the messages of `Turns` on, and adds a transcript to some that end an episode."""

    def __init__(
        self, post: Callable[[Message], None], decode: Decode, clock: Callable[[], float]
    ) -> None:
        self._post = post
        self._decode = decode
        self._clock = clock
        self._next_at = -inf

    def post(self, message: Message) -> None:
        self._post(message)
        if isinstance(message, TurnPlayed) and message.has_ended and self._clock() >= self._next_at:
            self._post(transcribe(unpack(message.episode), self._decode))
            self._next_at = self._clock() + PERIOD_S


def transcribe(episode: Episode, decode: Decode) -> Transcribed:
    """Returns a shortened transcript of the episode's first turn and its last few."""
    edges = [0, *(edge for answer in episode.answers for edge in (answer.start, answer.end))]
    spans = list(pairwise(edges))
    shown = spans[:2] + spans[2:][2 - PARTS_MAX :]
    texts = [_shortened(decode(episode.tokens[start:end])) for start, end in shown]
    return Transcribed(
        step=episode.step,
        trajectory=episode.trajectory,
        reward=float(episode.reward),
        has_failed=episode.has_failed,
        is_cut=episode.is_cut,
        num_turns=len(episode.answers),
        texts=json.dumps(texts),
    )


def _shortened(text: str) -> str:
    """Cuts a text, keeping more of its end, where a prompt's question and an answer's result
    are."""
    head = PART_CHARACTERS_MAX // 3
    if len(text) <= PART_CHARACTERS_MAX:
        return text
    return f"{text[:head]} […] {text[head + 5 - PART_CHARACTERS_MAX :]}"
