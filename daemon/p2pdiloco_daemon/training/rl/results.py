"""Shows a member's recent rewards and episodes, and serves them to the bootstrap peer.

    GET /v1/results/{step}/{count}   JSON: the shares from `step` on, and `count` episodes

The results are the member's own claims. The figures are only displayed, and `OutageWatch` says how
far a reported outage is believed.
"""

from collections.abc import Callable, Sequence
from dataclasses import astuple, replace

from aiohttp import web
from pydantic import BaseModel, ConfigDict, Field

from p2pdiloco.errors import PeerError
from p2pdiloco.tasks.rl.environments import REWARD_MAX
from p2pdiloco.tasks.rl.outages import Outage
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, send_body
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.workers import EPISODES_MAX, Episode
from p2pdiloco_daemon.training.learner.messages import ShareProcessed
from p2pdiloco_daemon.training.learner.supervision.report import SHARES_KEPT, ShareReport, scores_of

RESULTS_BYTES_MAX = 1 << 18
"""The largest response. It fits a page's transcripts, even with every character escaped."""


class Results(BaseModel):
    """A member's recent share statistics and episodes."""

    model_config = ConfigDict(ser_json_inf_nan="constants")

    shares: Sequence[ShareProcessed] = Field(default=(), max_length=SHARES_KEPT)
    episodes: Sequence[Episode] = Field(default=(), max_length=EPISODES_MAX)
    outage: Outage | None = None


def with_results(
    status: view.Status, shares: ShareReport, episodes: Sequence[Episode]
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


def _is_possible(share: ShareProcessed) -> bool:
    num_scored = share.num_episodes - share.num_failed
    return (
        all(0 <= each < 1 << 32 for each in astuple(share) if isinstance(each, int))
        and max(share.num_cut, share.num_groups) <= num_scored
        and share.num_groups_alike <= share.num_groups
        and all(abs(each) <= REWARD_MAX for each in (share.reward, *scores_of(share).values()))
    )
