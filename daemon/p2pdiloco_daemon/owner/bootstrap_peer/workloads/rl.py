"""The workload of the bootstrap peer in an RL run.

The workload collects each step's results from the members, for the status page, the metrics and
TensorBoard.
"""

import asyncio
import logging
import random
from collections import defaultdict
from collections.abc import Coroutine, Sequence
from dataclasses import replace

from p2pdiloco.errors import PeerError
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.owner.bootstrap_peer.workloads.interface import BootstrapWorkload, Curves
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.workers import EPISODES_MAX, Episode
from p2pdiloco_daemon.training.learner.messages import ShareProcessed
from p2pdiloco_daemon.training.learner.supervision.report import ShareReport
from p2pdiloco_daemon.training.rl.results import Results, fetch_results, with_results
from p2pdiloco_daemon.training.rl.user_code.contents import reward_names
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

POLL_S = 1.0
"""The interval between checks for a new merge."""
ASK_S = 10.0
"""The timeout of a request for a member's results."""
MEMBERS_MAX = 64
"""The most members that are asked for results. In a larger swarm, they are a random sample."""
TEXT_PERIOD_S = 600.0
"""The shortest time between transcripts for TensorBoard, which then take at most 5 MB a day in
Latin script."""

logger = logging.getLogger(__name__)


class RlBootstrapWorkload(BootstrapWorkload):
    """Polls the members after each merge.

    A step's figures cover the shares that have ended by then.

    The constructor blocks, because it reads the names of the rewards from `files`.
    """

    evaluates_loss = False

    def __init__(
        self, shell: NodeShell, exchange: Exchange, curves: Curves, files: RunFiles
    ) -> None:
        self._shell = shell
        self._exchange = exchange
        self._curves = curves
        self._shares = ShareReport(names=reward_names(files.task))
        self._episodes: Sequence[Episode] = ()
        self._text_due_at = 0.0

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        return {"rewards": self._collect_results()}

    def add_sections(self, status: view.Status, now: float) -> view.Status:
        return with_results(status, self._shares, self._episodes)

    def add_facts(self, facts: Facts) -> Facts:
        return replace(facts, learning=self._shares)

    async def _collect_results(self) -> None:
        read = self._shell.node.read
        first = max(0, read.fragment(0).version)
        while True:
            await asyncio.sleep(POLL_S)
            version = max(0, read.fragment(0).version)
            if version < first:  # after a rollback, the steps come again
                self._shares = ShareReport(names=self._shares.names)
            elif version > first:
                self._take(await self._ask_all(first), range(first, version))
            first = version

    async def _ask_all(self, step: int) -> list[Results]:
        """Fetches the members' results from this step on, and a random member's episodes."""
        alive = (member for member in self._shell.node.read.members() if member.is_alive)
        peers = [member.peer for member in alive if member.is_ready and not member.is_flagged]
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
        """Adds the members' results for `steps` to the status and to the curves."""
        read = self._shell.node.read
        disk = self._shell.storage.disk
        by_step: defaultdict[int, list[ShareProcessed]] = defaultdict(list)
        for share in (share for each in answers for share in each.shares if share.step in steps):
            by_step[share.step].append(share)
        chain = read.fragment(0).chain
        tokens = read.progress().tokens_merged
        for step, shares in sorted(by_step.items()):
            record = chain.record(step + 1) if chain else None
            scalars = self._shares.take(*shares)
            disk.save(
                "curves", self._curves.add, record.tokens_total if record else tokens, scalars
            )
        if answers and answers[0].episodes:
            self._episodes = answers[0].episodes
            if read.now() >= self._text_due_at:
                self._text_due_at = read.now() + TEXT_PERIOD_S
                text = "\n\n".join(map(_transcript, self._episodes))
                disk.save("curves", self._curves.add_text, tokens, "completions", text)


def _transcript(episode: Episode) -> str:
    turns = "".join(f"\n{turn.prompt}{turn.answer}" for turn in episode.turns)
    cut = ", cut" if episode.is_cut else ""
    return f"--- step {episode.step}, reward {episode.reward}{cut}{turns}"
