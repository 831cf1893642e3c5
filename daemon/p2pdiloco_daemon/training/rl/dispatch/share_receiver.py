"""Receives this node's share of a step, for the learner.

The step's dispatcher sends the share in whole groups.

    POST /v1/rollouts/share/{step}   {"episodes": [...], "growth": n} in msgpack -> 204 accepted,
                                     now or before; 409 refused; 503 retry; 413
    GET  /v1/rollouts/share/{step}   {"groups": [...]} in msgpack: the accepted groups; 404

A share is accepted only for our version, and from a peer that may dispatch it. Each index of a
trajectory counts once, whoever sends it and of whichever draw it is. A restarted learner gets its
share again.

The sender of a malformed share is blamed: the core avoids it for a while, and elects another
dispatcher.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Annotated

import msgpack
from aiohttp import web
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from p2pdiloco.errors import P2PDilocoError, PeerError
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.tasks.rl.assignment import index_of
from p2pdiloco.tasks.rl.episodes import EPISODE_BYTES_MAX, unpack
from p2pdiloco_bootstrap.libp2p.transport.serving import sender
from p2pdiloco_daemon.training.learner.supervision.learner import Learner
from p2pdiloco_daemon.training.rl.dispatch.intake import Intake
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.rl.results import RecentEpisodes

SHARE_PATH = r"/v1/rollouts/share/{step:\d{1,16}}"
SHARE_BYTES_MAX = 64 << 20
"""This bounds the memory that one peer's upload can take."""
EPISODES_MAX = 4096
"""The most episodes in a share."""
GROUPS_BYTES_MAX = 16 * EPISODES_MAX
"""The largest list of accepted groups."""
BODY_S = 120.0
"""The timeout for receiving a share."""


class NotYet(P2PDilocoError):
    """The share may be accepted later."""


class ShareRefused(P2PDilocoError):
    """The share will not be accepted."""


@dataclass(slots=True)
class Share:
    """The accepted episodes of one step, generated with the state `head`."""

    step: int
    head: str | None
    growth: int
    parts: list[tuple[bytes, ...]] = field(default_factory=list)
    """The packed episodes of each accepted upload, since a share may arrive in several."""
    indexes: set[int] = field(default_factory=set)
    """The indexes of the accepted trajectories."""


class WireShare(BaseModel):
    """The body of a POST: the packed episodes of a share."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    episodes: list[Annotated[bytes, Field(max_length=EPISODE_BYTES_MAX)]] = Field(
        max_length=EPISODES_MAX
    )
    growth: int = Field(ge=1, le=EPISODES_MAX)
    """The step's size, as a multiple of the smallest step."""


class _WireGroups(BaseModel):
    """The body of the response to a GET: the groups that this member has accepted."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    groups: list[Annotated[int, Field(ge=0, lt=1 << 32)]] = Field(max_length=EPISODES_MAX)


class ShareReceiver:
    """Accepts shares. Peers use the HTTP handlers; the local dispatcher calls `take`."""

    def __init__(
        self,
        swarm: SwarmView,
        group_size: int,
        intake: Intake,
        learner: Callable[[], Learner | None],
        recent: RecentEpisodes | None = None,
    ) -> None:
        self._swarm = swarm
        self._group_size = group_size
        self._intake = intake
        self._learner = learner
        self._recent = recent
        self._share: Share | None = None
        self._lock = asyncio.Lock()
        self._uploading: set[PeerId] = set()
        """Peers with a share in progress. Each may have one, because shares are large."""

    def add_to(self, router: web.UrlDispatcher) -> None:
        router.add_post(SHARE_PATH, self._post)
        router.add_get(SHARE_PATH, self._get)

    @property
    def growth(self) -> int:
        """The growth of the last step of which this node has had a share."""
        return self._share.growth if self._share else 1

    def groups(self, step: int) -> Collection[int] | None:
        """Returns the groups accepted in this step, or None without a share."""
        share = self._of(step)
        if share is None:
            return None
        return {index // self._group_size for index in share.indexes}

    def learner_started(self) -> None:
        """Resends the current share, which a restarted learner has lost."""
        if share := self._of(self._swarm.version):
            for part in share.parts:
                self._send_to_learner(share, part)

    async def take(
        self, peer: PeerId, step: int, episodes: Sequence[bytes], growth: int = 1
    ) -> None:
        """Accepts the new episodes, or raises NotYet, ShareRefused or PeerError."""
        async with self._lock:
            self._require_dispatcher(peer, step)
            share = self._of(step) or Share(step, self._swarm.head, growth)
            new = await asyncio.to_thread(_new, step, episodes, share.indexes)
            if share is self._share and not new:
                return
            part = tuple(new.values())
            if peer != self._swarm.me:  # Our own dispatcher has taken its episodes in already.
                await self._intake.take(step, part)
            # The version, the election or the lineage may have changed meanwhile.
            self._require_dispatcher(peer, step)
            if self._swarm.head != share.head:
                raise NotYet("this node has come to another lineage while it read a share")
            share.parts.append(part)
            share.indexes.update(map(index_of, new))
            self._share = share
            self._send_to_learner(share, part)
            if self._recent:
                await self._recent.take(step, part)

    def _of(self, step: int) -> Share | None:
        """Returns the step's share, unless our lineage has changed since."""
        share = self._share
        if share is None or share.step != step:
            return None
        # `head` identifies our present state, so it says nothing about an earlier step's share.
        is_past = step != self._swarm.version
        return share if is_past or share.head == self._swarm.head else None

    def _require_dispatcher(self, peer: PeerId, step: int) -> None:
        """Raises NotYet or ShareRefused unless the peer may send a share of this step now."""
        version = self._swarm.version
        dispatcher = self._swarm.dispatcher
        if step > version:
            raise NotYet(f"a share of step {step}; this node is at {version} still")
        if step < version:
            raise ShareRefused(f"a share of step {step}; this node is at {version} already")
        if not self._swarm.may_dispatch(peer):
            raise ShareRefused(f"step {step} is dispatched by {dispatcher} as seen from here")

    def _send_to_learner(self, share: Share, part: Sequence[bytes]) -> None:
        if learner := self._learner():
            # If it is starting, `learner_started` resends.
            learner.learn(share.step, part, share.growth)

    # ---------------------------------------------------------------- over the network

    async def _post(self, request: web.Request) -> web.StreamResponse:
        peer = PeerId(sender())
        step = int(request.match_info["step"])
        try:
            self._require_dispatcher(peer, step)  # before a large body is read
            await self._receive(peer, step, request)
        except NotYet as error:
            raise web.HTTPServiceUnavailable(text=str(error)) from error
        except ShareRefused as error:
            raise web.HTTPConflict(text=str(error)) from error
        except PeerError as error:
            self._swarm.blame(peer, str(error))
            raise web.HTTPConflict(text=str(error)) from error
        return web.Response(status=204)

    async def _receive(self, peer: PeerId, step: int, request: web.Request) -> None:
        if peer in self._uploading:
            raise NotYet("another share of yours is on its way")
        self._uploading.add(peer)
        try:
            share = unpack_share(await _read(request))
            await self.take(peer, step, share.episodes, share.growth)
        finally:
            self._uploading.discard(peer)

    async def _get(self, request: web.Request) -> web.StreamResponse:
        groups = self.groups(int(request.match_info["step"]))
        if groups is None:
            raise web.HTTPNotFound(text="no share was taken here")
        return web.Response(body=pack_groups(groups))


def share_path(step: int) -> str:
    return f"/v1/rollouts/share/{step}"


def pack_share(episodes: Sequence[bytes], growth: int = 1) -> bytes:
    return bytes(msgpack.packb({"episodes": list(episodes), "growth": growth}))


def unpack_share(body: bytes) -> WireShare:
    """Reads the body of a POST. Raises PeerError for a malformed body."""
    return _unpacked(WireShare, body)


def pack_groups(groups: Collection[int]) -> bytes:
    return bytes(msgpack.packb({"groups": sorted(groups)}))


def unpack_groups(body: bytes | bytearray) -> list[int]:
    """Returns the numbers of the accepted groups. Raises PeerError for a malformed body."""
    return _unpacked(_WireGroups, body).groups


def _new(step: int, episodes: Sequence[bytes], known: Collection[int]) -> dict[int, bytes]:
    """Returns the new episodes by trajectory. Raises PeerError for a duplicate or a wrong step."""
    new: dict[int, bytes] = {}
    indexes: set[int] = set()
    for data in episodes:
        episode = unpack(data)
        index = index_of(episode.trajectory)
        if episode.step != step or index in indexes:
            raise PeerError(
                f"trajectory {episode.trajectory} of step {episode.step} twice, or in a share"
                f" of step {step}"
            )
        if index not in known:
            indexes.add(index)
            new[episode.trajectory] = data
    return new


async def _read(request: web.Request) -> bytes:
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_S):
            async for piece in request.content.iter_any():
                body += piece
                if len(body) > SHARE_BYTES_MAX:
                    raise web.HTTPRequestEntityTooLarge(SHARE_BYTES_MAX, len(body))
    except TimeoutError:
        raise web.HTTPRequestTimeout from None
    return bytes(body)


def _unpacked[M: BaseModel](form: type[M], body: bytes | bytearray) -> M:
    try:
        return form.model_validate(
            msgpack.unpackb(body, max_map_len=2, max_array_len=EPISODES_MAX, list_hook=_flat)
        )
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"])
        raise PeerError(sentence(f"a malformed share: {where}: {first['msg']}")) from error
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise PeerError(sentence(f"a malformed share: {error}")) from error


def _flat(items: list[object]) -> list[object]:
    """Refuses nested containers, with which a small body could take much memory."""
    if any(isinstance(item, list | dict) for item in items):
        raise ValueError("a list in which there are more of them")
    return items
