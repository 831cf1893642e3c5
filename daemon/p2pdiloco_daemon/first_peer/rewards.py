"""Collects the members' results of each RL step, for page, metrics and TensorBoard."""

import asyncio
import logging
import random
from collections import defaultdict
from collections.abc import Sequence

from p2pdiloco.errors import PeerError
from p2pdiloco_daemon.first_peer.curves import CurveWriter
from p2pdiloco_daemon.learner.messages import ShareProcessed
from p2pdiloco_daemon.learner.report import ShareReport
from p2pdiloco_daemon.peers.client import Exchange
from p2pdiloco_daemon.rl.results import Results, fetch_results
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.status.workers import EPISODES_MAX, Episode

POLL_S, ASK_S = 1.0, 10.0
MEMBERS_MAX = 64
"""The most members that are asked. Of a larger swarm, they are a sample."""
TEXT_PERIOD_S = 600.0
"""TensorBoard's transcripts then take at most 5 MB a day, unless they are not in Latin letters."""

logger = logging.getLogger(__name__)


class RunRewards:
    """Polls the members after each merge. A step counts the shares that have ended by then."""

    def __init__(
        self, shell: NodeShell, exchange: Exchange, curves: CurveWriter, names: Sequence[str]
    ) -> None:
        self.shares = ShareReport(names=names)
        self.episodes: Sequence[Episode] = ()
        self._shell, self._exchange, self._curves = shell, exchange, curves
        self._text_due_at = 0.0

    async def run(self) -> None:
        register = self._shell.node.state.registers[0]
        first = max(0, register.version)
        while True:
            await asyncio.sleep(POLL_S)
            version = max(0, register.version)
            if version < first:  # after a rollback, the steps come again
                self.shares = ShareReport(names=self.shares.names)
            elif version > first:
                self._take(await self._ask_all(first), range(first, version))
            first = version

    async def _ask_all(self, step: int) -> list[Results]:
        """Fetches the members' results from this step on, and a random member's episodes."""
        state = self._shell.node.state
        peers = [peer for peer in state.ready_peers if peer not in state.faulty]
        async with asyncio.TaskGroup() as tasks:
            answers = [
                tasks.create_task(self._ask(peer, step, 0 if index else EPISODES_MAX))
                for index, peer in enumerate(random.sample(peers, min(len(peers), MEMBERS_MAX)))
            ]
        return [answer.result() for answer in answers]

    async def _ask(self, peer: str, step: int, count: int) -> Results:
        try:
            async with asyncio.timeout(ASK_S):
                return await fetch_results(self._exchange, peer, step, count)
        except (OSError, PeerError) as error:
            logger.debug("the curves lack the results of %s: %s", peer, error)
            return Results()

    def _take(self, answers: Sequence[Results], steps: range) -> None:
        state, disk = self._shell.node.state, self._shell.storage.disk
        by_step: defaultdict[int, list[ShareProcessed]] = defaultdict(list)
        for share in (share for each in answers for share in each.shares if share.step in steps):
            by_step[share.step].append(share)
        chain, tokens = state.registers[0].chain, self._shell.node.strategy.tokens_merged
        for step, shares in sorted(by_step.items()):
            record = chain.record(step + 1) if chain else None
            scalars = self.shares.take(*shares)
            disk.save(
                "curves", self._curves.add, record.tokens_total if record else tokens, scalars
            )
        if answers and answers[0].episodes:
            self.episodes = answers[0].episodes
            if state.now >= self._text_due_at:
                self._text_due_at = state.now + TEXT_PERIOD_S
                text = "\n\n".join(map(_transcript, self.episodes))
                disk.save("curves", self._curves.add_text, tokens, "completions", text)


def _transcript(episode: Episode) -> str:
    turns = "".join(f"\n{turn.prompt}{turn.answer}" for turn in episode.turns)
    cut = ", cut" if episode.is_cut else ""
    return f"--- step {episode.step}, reward {episode.reward}{cut}{turns}"
