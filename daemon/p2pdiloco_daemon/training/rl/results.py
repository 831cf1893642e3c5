"""Shows a member's recent rewards and transcripts, and serves them to the bootstrap peer.

    GET /v1/results/{step}/{count}   JSON: the shares from `step` on, and `count` episodes

A *share* is the episodes that this member has trained on in one step, and is reported by its
statistics. An *outage* says that the reward keeps failing on the member.

The results are the member's own claims. The figures are only displayed, and `OutageWatch` says how
far a reported outage is believed.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import astuple, replace
from itertools import pairwise

from aiohttp import web
from pydantic import BaseModel, ConfigDict, Field

from p2pdiloco.errors import PeerError
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.environments import REWARD_MAX
from p2pdiloco.tasks.rl.episodes import Episode, unpack
from p2pdiloco.tasks.rl.outages import Outage
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, send_body
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.status import view, workers
from p2pdiloco_daemon.training.learner.messages import ShareProcessed
from p2pdiloco_daemon.training.learner.supervision.report import SHARES_KEPT, ShareReport, scores_of

RESULTS_BYTES_MAX = 1 << 18
"""The largest response. It fits a page's transcripts, even with every character escaped."""

PARTS_MAX = 8
"""The most texts in a transcript: the prompt, the first answer, and the last three exchanges."""
PART_CHARACTERS_MAX = 500
"""The longest text in a transcript. All transcripts on the page then take at most 32,000
characters."""


class Results(BaseModel):
    """A member's recent share statistics and episodes."""

    model_config = ConfigDict(ser_json_inf_nan="constants")

    shares: Sequence[ShareProcessed] = Field(default=(), max_length=SHARES_KEPT)
    episodes: Sequence[workers.Episode] = Field(default=(), max_length=workers.EPISODES_MAX)
    outage: Outage | None = None


def with_results(
    status: view.Status, shares: ShareReport, episodes: Sequence[workers.Episode]
) -> view.Status:
    """Returns the status with the rewards and episodes of one member, or of all together."""
    return replace(
        status,
        learning=shares.status(),
        reward_curve=shares.rewards.points(),
        recent_episodes=episodes,
    )


def add_results(
    app: web.Application, read: Callable[[int, int], Results], traffic: Traffic
) -> None:
    """Adds the route that serves this member's results, which `read` takes by step and count."""

    async def get(request: web.Request) -> web.StreamResponse:
        step, count = (int(request.match_info[key]) for key in ("step", "count"))
        results = read(step, count)
        return await send_body(request, results.model_dump_json().encode(), "results", traffic)

    app.router.add_get(r"/v1/results/{step:\d{1,16}}/{count:\d{1,2}}", get)


async def fetch_results(exchange: Exchange, peer: str, step: int, count: int) -> Results:
    """Fetches a member's results. Raises OSError, or PeerError if they are invalid."""
    body = await exchange.get(peer, f"/v1/results/{step}/{count}", RESULTS_BYTES_MAX)
    try:
        results = Results.model_validate_json(body)
        if all(map(_is_possible, results.shares)):
            return results
    except ValueError as error:
        raise PeerError("its results cannot be read") from error
    raise PeerError("its results are impossible")


class RecentEpisodes:
    """The latest transcripts. `rulebook_of` gives a step's rules, and runs in a thread."""

    def __init__(self, rulebook_of: Callable[[int], RolloutConfig]) -> None:
        self._rulebook_of = rulebook_of
        self.newest_first: deque[workers.Episode] = deque(maxlen=workers.EPISODES_MAX)

    async def take(self, step: int, share: Sequence[bytes]) -> None:
        """Adds as many of a share's packed episodes as the page shows."""

        def transcripts() -> list[workers.Episode]:
            rules = self._rulebook_of(step)
            decode = (rules.format or rules.tokenizer).decode
            return [_transcript(unpack(data), decode) for data in share[: workers.EPISODES_MAX]]

        self.newest_first.extendleft(await asyncio.to_thread(transcripts))

    def on_version(self, version: int) -> None:
        """Drops the episodes of the steps that a rollback to this version has undone."""
        while self.newest_first and self.newest_first[0].step > version:
            self.newest_first.popleft()


def _is_possible(share: ShareProcessed) -> bool:
    num_scored = share.num_episodes - share.num_failed
    return (
        all(0 <= each < 1 << 32 for each in astuple(share) if isinstance(each, int))
        and max(share.num_cut, share.num_groups) <= num_scored
        and share.num_groups_alike <= share.num_groups
        and all(abs(each) <= REWARD_MAX for each in (share.reward, *scores_of(share).values()))
    )


def _transcript(episode: Episode, decode: Callable[[Sequence[int]], str]) -> workers.Episode:
    """Returns a shortened transcript of the episode's first turn and its last few."""
    # The spans alternate between a prompt or reply, and the answer to it.
    edges = [0, *(edge for answer in episode.answers for edge in (answer.start, answer.end))]
    spans = list(pairwise(edges))
    first_turn = spans[:2]
    last_turns = spans[2:][-(PARTS_MAX - 2) :]
    kept = first_turn + last_turns
    texts = [_shortened(decode(episode.tokens[start:end])) for start, end in kept]
    num_turns = len(episode.answers)
    numbers = [0, *range(num_turns - len(texts) // 2 + 1, num_turns)]
    turns = zip(numbers, texts[::2], texts[1::2], strict=True)
    return workers.Episode(
        step=episode.step,
        trajectory=episode.trajectory,
        reward=None if episode.has_failed else episode.reward,
        is_cut=episode.is_cut,
        turns=[workers.Turn(number=n, prompt=prompt, answer=answer) for n, prompt, answer in turns],
    )


def _shortened(text: str) -> str:
    """Cuts a text, keeping more of its end, where a prompt's question and an answer's result
    are."""
    if len(text) <= PART_CHARACTERS_MAX:
        return text
    gap = " […] "
    head = PART_CHARACTERS_MAX // 3
    tail = PART_CHARACTERS_MAX - head - len(gap)
    return f"{text[:head]}{gap}{text[-tail:]}"
