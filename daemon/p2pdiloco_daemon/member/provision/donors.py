"""Finds the peers that have a file, by asking a sample of the peers for its first byte."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from math import inf

from p2pdiloco.spec import RunFile
from p2pdiloco_bootstrap.http.peer_api import file_path
from p2pdiloco_daemon.network.client import Exchange

MEMBERS_ASKED_MAX = 16

SAMPLE_KEPT_S = 30.0
"""After this time the members are looked up again, and unreachable ones get another chance."""

ANSWER_S = 20.0
"""The time that a peer gets to answer. With a full uplink, even one byte may take seconds."""

GRACE_S = 0.5
"""Once one peer has said that it has the file, the others get only this much longer to answer."""

BAN_S = 600.0
"""A peer that sent a corrupt file is not asked for that file for this long. The ban ends because a
restart of the peer repairs its copy."""


class Donors:
    """Keeps a sample of the peers, and finds those among them that can serve a file.

    `find_members` returns the other members that are known now, alive or not. `may_send_bulk`
    returns whether a peer is reached without a free relay.
    """

    def __init__(
        self,
        exchange: Exchange,
        bootstrap_peers: Sequence[str],
        find_members: Callable[[], Awaitable[Sequence[str]]],
        may_send_bulk: Callable[[str], bool] = lambda _peer: True,
    ) -> None:
        self.may_send_bulk = may_send_bulk
        self.bootstrap_peers = bootstrap_peers
        self._exchange = exchange
        self._find_members = find_members
        self._sample: list[str] = []
        self._sampled_at = -inf
        self._banned_until: dict[tuple[str, RunFile], float] = {}
        self._now = asyncio.get_running_loop().time

    async def of(self, file: RunFile, *, patient: bool = False) -> list[str]:
        """Returns the peers to fetch the file from, or an empty list if none is known to have it.

        Members that have it come first, then bootstrap peers that have it, and then peers that have
        not answered yet. A `patient` call waits for every answer, and returns only peers that have
        it.
        """
        await self._renew_sample()
        asked = [peer for peer in self._sample if (peer, file) not in self._banned_until]
        answers = await self._ask_all(asked, file, ANSWER_S if patient else GRACE_S)
        holders = [peer for peer in asked if answers.get(peer)]
        if patient or not holders:
            return holders
        slow = [peer for peer in asked if peer not in answers]
        return holders + slow

    async def known(self) -> list[str]:
        """Returns the bootstrap peers, then a sample of the members."""
        await self._renew_sample()
        return sorted(self._sample, key=lambda peer: peer not in self.bootstrap_peers)

    def why_none(self, file: RunFile) -> str:
        """Returns in words why no donor was found for the file."""
        if any(banned == file for _, banned in self._banned_until):
            return "the peers that have it sent wrong bytes"
        return "no reachable peer has it" if self._sample else "no peer can be reached"

    def ban(self, peer: str, file: RunFile) -> None:
        self._banned_until[peer, file] = self._now() + BAN_S

    def look_again(self) -> None:
        """Makes the next call draw a new sample of the peers."""
        self._sampled_at = -inf

    async def _renew_sample(self) -> None:
        if self._now() < self._sampled_at + SAMPLE_KEPT_S:
            return
        members = sorted(set(await self._find_members()) - set(self.bootstrap_peers))
        random.shuffle(members)
        self._sample = [*members[:MEMBERS_ASKED_MAX], *self.bootstrap_peers]
        now = self._now()
        self._sampled_at = now
        self._banned_until = {key: end for key, end in self._banned_until.items() if end > now}

    async def _ask_all(
        self, peers: Sequence[str], file: RunFile, grace_s: float
    ) -> dict[str, bool]:
        """Asks the peers at once, and returns for each that answered whether it has the file.

        After the first yes, the other peers get `grace_s` to answer.
        """
        answers: dict[str, bool] = {}

        async def ask(peer: str) -> None:
            has_it = await self.has(peer, file_path(file.sha256), file.num_bytes)
            is_first_yes = has_it and not any(answers.values())
            if is_first_yes and not deadline.expired():
                deadline.reschedule(self._now() + grace_s)
            answers[peer] = has_it

        with suppress(TimeoutError):
            async with asyncio.timeout(2 * ANSWER_S) as deadline, asyncio.TaskGroup() as group:
                for peer in peers:
                    group.create_task(ask(peer), name=f"asking {peer}")
        return answers

    async def has(self, peer: str, path: str, num_bytes: int) -> bool:
        """Returns whether the peer serves a body of this size at `path`.

        A busy peer is assumed to have it. An unreachable peer is dropped from the sample.
        """
        try:
            return await self._exchange.has(peer, path, num_bytes, ANSWER_S)
        except OSError:
            self._sample = [other for other in self._sample if other != peer]
            return False
