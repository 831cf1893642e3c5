"""The workload of the bootstrap peer in an RL run.

The workload collects each step's results from the members, for the status page, the metrics and
TensorBoard. A step is one merge, so fragment 0's version numbers the steps. A `share` is the part
of a step's episodes that one member has learnt from.

A member has an `Outage` while the reward keeps failing on it. Once all members have one, the
workload gives the run up, if need be after it has seen the reward fail on this machine too.
"""

import asyncio
import logging
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from typing import NoReturn

import numpy as np

from p2pdiloco.errors import PeerError, UserError
from p2pdiloco.optim.fragment_state import unpack_state
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.rl.environments import NO_HELD_OUT_REWARD
from p2pdiloco.tasks.rl.outages import Outage, OutageWatch, Report
from p2pdiloco.views import MemberView
from p2pdiloco_daemon.member.workloads.rl import RlWorkload
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OWNER_NAME
from p2pdiloco_daemon.owner.bootstrap_peer.members.member_label import label_of
from p2pdiloco_daemon.owner.bootstrap_peer.workloads.interface import BootstrapWorkload, Curves
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.workers import EPISODES_MAX, Episode
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.storage.genesis_states import genesis_path
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.training.learner.messages import ShareProcessed
from p2pdiloco_daemon.training.learner.supervision.report import ShareReport
from p2pdiloco_daemon.training.rl.results import Results, fetch_results, with_results
from p2pdiloco_daemon.training.rl.user_code.contents import reward_names
from p2pdiloco_daemon.training.shell.interface import Expected
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

POLL_S = 1.0
"""The interval between checks for a new merge, and for outages."""
ASK_S = 10.0
"""The timeout of a request for a member's results."""
CONFIRM_S = 3600.0
"""The timeout of the evaluation that confirms an outage. A large model needs many minutes."""
MEMBERS_MAX = 64
"""The most members that are asked for results. In a larger swarm, they are a random sample."""

logger = logging.getLogger(__name__)


class RlBootstrapWorkload(BootstrapWorkload):
    """Polls the members after each merge.

    A step's figures cover the shares that have ended by then.

    The constructor blocks, because it reads the names of the rewards from the run's files.
    """

    evaluates_loss = False

    def __init__(
        self,
        peer: BootstrapPeer,
        shell: NodeShell,
        curves: Curves,
        evaluate: Callable[[Sequence[Vector]], Awaitable[object]],
    ) -> None:
        files = RunFiles.in_directory(peer.options.directory)
        self._peer = peer
        self._shell = shell
        self._evaluate = evaluate
        self._curves = curves
        self._shares = ShareReport(names=reward_names(files.task))
        self._episodes: Sequence[Episode] = ()
        self._outages: dict[PeerId, Outage] = {}
        self._fatal_error = ""
        self._is_given_up = asyncio.Event()

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        return {"rewards": self._collect_results(), "outages": self._follow_outages()}

    async def raise_on_failure(self) -> NoReturn:
        await self._is_given_up.wait()
        raise UserError(
            "the reward keeps failing on every member, so no model is exported:\n"
            f"  {private(self._fatal_error)}\n"
            "If something that the code needs was down, type the same command again to resume. If "
            "the code is at fault, correct it and type the same command. Changed code needs a new "
            "run, which `train` starts or says how to start"
        )

    async def why_no_result(self) -> str | None:
        if not await asyncio.to_thread(self._has_initial_weights):
            return None
        if self._reported_error:
            why = f"the reward kept failing:\n  {private(self._reported_error)}"
        elif self._shell.node.read.progress().tokens_merged:
            why = "the rewards never differed among the answers to a prompt"
        else:
            why = "it ended before any answer with a reward was learnt from"
        return f"the run has learnt nothing, and its model is still the base, because {why}"

    def add_sections(self, status: view.Status, now: float) -> view.Status:
        return with_results(status, self._shares, self._episodes)

    def add_facts(self, facts: Facts) -> Facts:
        invite_name_of = self._peer.registry.invite_name_of
        return replace(
            facts,
            learning=self._shares,
            reward_failure=self._reported_error,
            failing_names=[
                label_of(each, invite_name_of(each) or "", "") for each in self._outages
            ],
        )

    @property
    def _reported_error(self) -> str | None:
        return next((outage.reason for outage in self._outages.values()), None)

    def _has_initial_weights(self) -> bool:
        """Returns whether the held model is the one with which the run began. This blocks."""
        state = self._shell.storage.replica.state(0)
        options = self._peer.options
        assert state and options.signed.spec.genesis
        digest = options.signed.spec.genesis.state_digests[0]
        path = genesis_path(options.directory, 0)
        with disk_access(path):
            initial = unpack_state(path.read_bytes(), 0, len(state.anchor), digest)
        return np.array_equal(state.anchor, initial.anchor)

    async def _follow_outages(self) -> None:
        read = self._shell.node.read
        invite_name_of = self._peer.registry.invite_name_of
        watch = OutageWatch(OWNER_NAME, read.progress().tokens_merged, read.now())
        while True:
            await asyncio.sleep(POLL_S)
            if read.progress().is_ending:
                continue
            members = [each for each in read.members() if each.is_alive and each.has_learner]
            await self._ask_for_outages(members)
            reports = {
                peer: Report(invite_name_of(peer), self._outages.get(peer))
                for peer in (*self._own_peers(), *(each.peer for each in members))
            }
            verdict = watch.verdict(reports, read.progress().tokens_merged, read.now())
            if verdict and (not verdict.needs_confirmation or await self._fails_here()):
                self._fatal_error = verdict.reason
                self._is_given_up.set()

    async def _ask_for_outages(self, members: Sequence[MemberView]) -> None:
        """Refreshes the outages.

        A member with a new outage stops being ready, so a ready one is asked only if it had one.
        """
        peers = self._own_peers()
        peers += [each.peer for each in members if not each.is_ready or each.peer in self._outages]
        step = max(0, self._shell.node.read.fragment(0).version)
        async with asyncio.TaskGroup() as tasks:
            answers = {
                peer: tasks.create_task(self._ask(peer, step, 0)) for peer in peers[:MEMBERS_MAX]
            }
        outages = {peer: answer.result().outage for peer, answer in answers.items()}
        self._outages = {peer: outage for peer, outage in outages.items() if outage}

    async def _fails_here(self) -> bool:
        """Plays the held-out tasks on this machine, and returns whether the reward fails there."""
        read = self._shell.node.read
        tokens = read.progress().tokens_merged
        anchors = self._shell.storage.replica.anchors()
        try:
            async with asyncio.timeout(CONFIRM_S):
                if anchors:
                    await self._evaluate(anchors)
        except Expected as error:
            return NO_HELD_OUT_REWARD in str(error) and read.progress().tokens_merged == tokens
        return False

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
        peers = self._own_peers()
        peers += [member.peer for member in alive if member.is_ready and not member.is_flagged]
        async with asyncio.TaskGroup() as tasks:
            answers = [  # Only the first member is asked for episodes, which `_take` relies on.
                tasks.create_task(self._ask(peer, step, EPISODES_MAX if index == 0 else 0))
                for index, peer in enumerate(random.sample(peers, min(len(peers), MEMBERS_MAX)))
            ]
        return [answer.result() for answer in answers]

    def _own_peers(self) -> list[PeerId]:
        """Returns this node's id while it trains, and otherwise nothing."""
        node = self._shell.node
        return [node.config.me] if node.read.training().has_learner else []

    async def _ask(self, peer: str, step: int, num_episodes: int) -> Results:
        own = self._peer.learning.workload if self._peer.learning else None
        if peer == self._shell.node.config.me and isinstance(own, RlWorkload):
            return own.results(step, num_episodes)
        try:
            async with asyncio.timeout(ASK_S):
                return await fetch_results(self._peer.exchange, peer, step, num_episodes)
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
        initial_tokens = self._shell.node.config.initial_tokens
        for step, shares in sorted(by_step.items()):
            record = chain.record(step + 1) if chain else None
            scalars = self._shares.take(*shares)
            at_step = initial_tokens + record.tokens_total if record else tokens
            disk.save("curves", self._curves.add, at_step, scalars)
        if answers and answers[0].episodes:
            self._episodes = answers[0].episodes
