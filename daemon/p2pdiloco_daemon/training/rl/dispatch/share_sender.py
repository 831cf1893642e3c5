"""Sends a step's episodes to the learners, as `ShareAssignment` decides."""

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from p2pdiloco.display import short_id
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.share_assignment import (
    Event,
    Group,
    LearnersSeen,
    SendShare,
    ShareAssignment,
    ShareFailed,
    ShareTaken,
)
from p2pdiloco.tasks.rl.dispatch.turns import Step
from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco_daemon.network.client import Exchange, Unreachable
from p2pdiloco_daemon.training.rl.dispatch import share_receiver as shares
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.shell.interface import Expected

POLL_S = 1.0
"""The interval at which the assignment is told which learners are present."""
TAKEN_S = 5.0
"""Members have this long to report what they accepted from a previous dispatcher."""

logger = logging.getLogger(__name__)


@dataclass
class ShareSender:
    """Sends one step's shares to the learners. `run` never returns."""

    _step: Step
    _groups: Mapping[int, Sequence[bytes]]
    """The packed episodes of each group."""
    _inner_steps: int
    _swarm: SwarmView
    _receiver: shares.ShareReceiver
    _exchange: Exchange
    assignment: ShareAssignment | None = None
    _inbox: asyncio.Queue[Event] = field(default_factory=asyncio.Queue)
    """Bounded by the shares in flight: one per member."""
    _unreachable: set[PeerId] = field(default_factory=set)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            peers = sorted(self._swarm.learners())
            queries = {peer: tasks.create_task(self._taken_by(peer)) for peer in peers}
        taken = {}
        for peer, query in queries.items():
            groups = query.result()
            if groups is not None:
                taken[peer] = groups
        sizes = await asyncio.to_thread(_sizes_of, self._groups)
        assignment = ShareAssignment(sizes, self._inner_steps, taken, self._unreachable)
        self.assignment = assignment
        loop = asyncio.get_running_loop()
        poll_at = loop.time()
        async with asyncio.TaskGroup() as tasks:
            while True:
                event: Event
                try:
                    async with asyncio.timeout_at(poll_at):
                        event = await self._inbox.get()
                except TimeoutError:
                    event = LearnersSeen(self._swarm.learners())
                    poll_at = loop.time() + POLL_S
                late_before = assignment.late_at
                for share in assignment.handle(event, loop.time()):
                    tasks.create_task(self._offer(share), name=f"share for {share.peer}")
                if (late_at := assignment.late_at) and late_at != late_before:
                    self._swarm.expect_shares(self._step.number, late_at - loop.time())

    async def _offer(self, share: SendShare) -> None:
        episodes = [episode for group in share.groups for episode in self._groups[group]]
        try:
            await self._send(share.peer, episodes)
        except Expected as error:
            logger.info("%s has not accepted its share: %s", short_id(share.peer), error)
            self._inbox.put_nowait(ShareFailed(share.peer))
        else:
            self._inbox.put_nowait(ShareTaken(share.peer, share.groups))

    async def _send(self, peer: PeerId, episodes: Sequence[bytes]) -> None:
        if peer == self._swarm.me:
            await self._receiver.take(peer, self._step.number, episodes, self._step.growth)
            return
        await self._exchange.hand(
            peer,
            shares.share_path(self._step.number),
            shares.pack_share(episodes, self._step.growth),
        )

    async def _taken_by(self, peer: PeerId) -> Collection[int] | None:
        """Returns the groups that the member has accepted; None without a share or an answer."""
        if peer == self._swarm.me:
            return self._receiver.groups(self._step.number)
        path = shares.share_path(self._step.number)
        try:
            async with asyncio.timeout(TAKEN_S):
                body = await self._exchange.get(peer, path, shares.GROUPS_BYTES_MAX)
            return shares.unpack_groups(body)
        except Expected as error:
            if isinstance(error, Unreachable):
                self._unreachable.add(peer)
            logger.debug("%s reports no share: %s", peer, error)
            return None


def _sizes_of(groups: Mapping[int, Sequence[bytes]]) -> dict[int, Group]:
    sizes = {}
    for number, packed in groups.items():
        episodes = [unpack(data) for data in packed]
        rewards = {episode.reward for episode in episodes if not episode.has_failed}
        num_tokens = sum(len(episode.tokens) for episode in episodes)
        sizes[number] = Group(num_tokens, has_gradient=len(rewards) > 1)
    return sizes
