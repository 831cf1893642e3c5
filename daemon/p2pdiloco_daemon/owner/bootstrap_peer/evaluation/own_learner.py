"""Evaluates for the bootstrap peer in the learner of the owner's node, whenever that node runs.

That learner already holds the model, so the machine needs no memory for a second copy. Its side of
the exchange is `training/learner/supervision/lending.py`, and in an RL run its rollout worker plays
the held-out tasks. Without the learner, evaluations run in a child; see `evaluation_child.py`.

`OwnLearner.watch` follows the heartbeats of that node on a Unix socket, and keeps its `Presence`
current. `OwnLearner.evaluate` chooses the learner or a child by that presence, and gives way if it
changes. While the node is paused, there is neither, since a pause holds for the whole machine.
"""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from enum import Enum
from pathlib import Path
from typing import TypeVar

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.limits.settings import Limits
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.answers import ANSWERS_S_MAX
from p2pdiloco.planning.evaluation import (
    STANDARD_SAMPLE,
    UNKNOWN_SIZE,
    Costs,
    HeldOutSize,
    learner_check_period_s,
)
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import sockets_of
from p2pdiloco_daemon.limits.probe import LimitsProbe
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation import evaluation_child
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child import (
    EvaluationHangs,
    EvaluationOptions,
    Findings,
    GaveWay,
)
from p2pdiloco_daemon.storage.node_directory import SCORES_SOCKET
from p2pdiloco_daemon.storage.page_file import runs_other_version
from p2pdiloco_daemon.system.processes.channel import MessageReader
from p2pdiloco_daemon.system.progress import Count, CountFollower
from p2pdiloco_daemon.training.learner.comparison import compare
from p2pdiloco_daemon.training.learner.handshake import Refused
from p2pdiloco_daemon.training.learner.messages import (
    HeldOutScore,
    IncomingScored,
    Responses,
)
from p2pdiloco_daemon.training.learner.supervision.lending import (
    AMOUNT,
    BEAT_S,
    FAILING,
    READY,
    ExamplesCounted,
    Request,
    Stopping,
)

RETURN_S = 30.0
"""How long evaluations wait for a node that has gone, since a killed node is restarted."""
POLL_S = 1.0
SILENT_POLLS_MAX = 30
"""The node counts as hung after this many polls without a heartbeat.

We count polls, not seconds, so a suspend does not trigger it.
"""
COSTS_S = 5.0
"""The timeout for the learner's costs, which its node sends at once."""
FINAL_RETRIES = 2
"""Enough retries of the final evaluation for a learner that always hangs to count as failing."""
REST_S = 600.0
"""After two children in a row have hung, evaluations fail at once for this long.

The run can then end without waiting for further children.
"""

Reply = TypeVar("Reply")

logger = logging.getLogger(__name__)


class Presence(Enum):
    """The state of the owner's node. Each value is the sentence that the status page shows."""

    ABSENT = None
    EXPECTED = "Evaluation waits for this machine's learner."
    PAUSED = "Evaluation waits while this machine's node is paused."
    READY = "This machine's node evaluates between its steps."
    FAILING = "This machine's learner does not respond, so the bootstrap peer evaluates instead."
    OTHER_VERSION = (
        "This machine's node runs another version, so the bootstrap peer evaluates until you "
        "restart it."
    )


_PRESENCE_BY_BEAT = {READY: Presence.READY, FAILING: Presence.FAILING}
_WITHOUT_LEARNER = (Presence.ABSENT, Presence.FAILING, Presence.OTHER_VERSION)


class OwnLearner:
    """Evaluates in the learner of the node in `node_directory`, or else in a child process."""

    def __init__(
        self,
        spec: RunSpec,
        directory: Path,
        node_directory: Path | None,
        threads: int,
        device: str = "auto",
    ) -> None:
        self.presence = Presence.ABSENT
        self.held_out = UNKNOWN_SIZE
        """The size of the held-out data, as the learner or a child has last reported it."""
        self.child_sample_s = 0.0
        """The time that the last child would have taken for the standard sample."""
        self.work = CountFollower()
        """The progress of the evaluation that is under way."""
        self._spec = spec
        self._directory = directory
        self._threads = threads
        self._node_directory = node_directory
        self._probe = LimitsProbe(node_directory) if node_directory else None
        self._device = device
        self._rests_until = 0.0
        """No child is started before this time; see `REST_S`."""
        self._check_s = 0.0
        self._base_scores: dict[float, HeldOutScore] = {}
        """The results of the base, by their samples."""
        self._base_responses: Responses | None = None

    @property
    def uses_child(self) -> bool:
        return self.presence in _WITHOUT_LEARNER

    @property
    def is_paused(self) -> bool:
        return self.presence is Presence.PAUSED

    async def learner_costs(self) -> Costs | None:
        """Asks the node for its learner's costs. Returns None if the learner is not ready."""
        if self.presence is not Presence.READY:
            return None
        try:
            async with asyncio.timeout(COSTS_S):
                costs = await self._reply_to(Request.COSTS, [Costs])
                held_out = await self._reply_to(Request.SIZE, [HeldOutSize])
        except OSError:  # `watch` will find out whether the node hangs or has gone.
            return None
        if not (costs and held_out):
            return None
        self.held_out = held_out
        # A learner that was restarted after the last step keeps no account of its evaluations.
        return replace(costs, standard_sample_s=costs.standard_sample_s or self._check_s)

    def check_interval_s(self) -> float:
        """Returns the time between trials of unwitnessed work that the learner can afford.

        It is 0 unless the learner is ready to evaluate.
        """
        return learner_check_period_s(self._check_s) if self.presence is Presence.READY else 0.0

    async def watch(self, concluded: asyncio.Event, is_expected: bool) -> None:
        """Keeps `presence` current, until cancelled.

        The open connection also keeps a finished node running until `concluded` is set.
        `is_expected` says that the node is about to start, so that evaluations wait for it.
        """
        now = asyncio.get_running_loop().time
        expected_until = now() + (RETURN_S if is_expected else 0)
        self.presence = Presence.EXPECTED
        while True:
            absence = Presence.ABSENT
            if await self._runs_other_version():
                absence = Presence.OTHER_VERSION
            elif not concluded.is_set():
                with suppress(OSError):
                    async with self._calling(Request.WATCH) as node:
                        with suppress(OSError):
                            await self._follow_beats(node, concluded)
                    expected_until = now() + RETURN_S
            if await self._is_paused():
                self.presence = Presence.PAUSED
                expected_until = now() + RETURN_S
            else:
                self.presence = Presence.EXPECTED if now() < expected_until else absence
            await asyncio.sleep(POLL_S)

    async def _is_paused(self) -> bool:
        return await asyncio.to_thread(self._probe.is_paused) if self._probe else False

    async def _runs_other_version(self) -> bool:
        directory = self._node_directory
        return await asyncio.to_thread(runs_other_version, directory) if directory else False

    async def _follow_beats(self, node: socket.socket, concluded: asyncio.Event) -> None:
        """Updates `presence` from the node's heartbeats, until it hangs up or the run concludes."""
        num_silent = 0
        while not concluded.is_set():
            try:
                async with asyncio.timeout(POLL_S):
                    beats = await asyncio.get_running_loop().sock_recv(node, 4096)
                num_silent = 0
            except TimeoutError:
                beats = FAILING  # This counts only once the silence has lasted.
                num_silent += 1
                if num_silent < SILENT_POLLS_MAX:
                    continue
            if not beats:
                return
            # Each heartbeat is one byte, and the newest counts. Any other byte means STARTING.
            presence = _PRESENCE_BY_BEAT.get(beats[-1:], Presence.EXPECTED)
            if presence is Presence.FAILING and presence is not self.presence:
                logger.warning("%s", presence.value)
            self.presence = presence

    async def evaluate(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates as `evaluation_child.evaluate` does, in the learner if possible.

        Raises GaveWay if the learner comes or goes meanwhile, since the sample was chosen for it.
        """
        in_child = self.uses_child
        work = asyncio.create_task(
            (self._in_child if in_child else self._retrying)(anchors, wanted)
        )
        try:
            while in_child == self.uses_child:
                done, _ = await asyncio.wait((work,), timeout=BEAT_S)
                if done:
                    return work.result()
        finally:
            if work.cancel():
                await asyncio.wait((work,))
            self.work.take(None)
        raise GaveWay("this machine's learner has come or gone")

    async def _retrying(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates in the learner, and retries if no later evaluation makes up for a failure."""
        for _ in range(FINAL_RETRIES if wanted.is_final else 0):
            with suppress(ConnectionError):
                return await self._in_learner(anchors, wanted)
            await asyncio.sleep(2 * BEAT_S)  # `watch` can update `presence` meanwhile.
        return await self._in_learner(anchors, wanted)

    async def _in_child(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates in a child process within the node's limits, and once more if that hangs."""
        now = asyncio.get_running_loop().time
        limits = self._probe.limits if self._probe else Limits()
        threads = min(self._threads, limits.threads or self._threads)
        if now() >= self._rests_until:
            for _ in range(2):
                with suppress(EvaluationHangs):  # The log has the hang, with the child's stack.
                    found = await evaluation_child.evaluate(
                        self._spec,
                        self._directory,
                        anchors,
                        wanted,
                        threads,
                        self._device,
                        limits.memory_bytes,
                        self.work.take,
                    )
                    self.held_out = found.held_out
                    self.child_sample_s = found.standard_sample_s or self.child_sample_s
                    return found
            self._rests_until = now() + REST_S
            logger.warning("for %.0f s nothing is evaluated", REST_S)
        raise EvaluationHangs("the evaluation process has hung twice")

    async def _in_learner(self, anchors: Sequence[Vector], wanted: EvaluationOptions) -> Findings:
        """Evaluates in the learner. A failure with the base or the answers becomes a `problem`."""
        while self.presence is not Presence.READY:  # noqa: ASYNC110 (`watch` polls too)
            await asyncio.sleep(POLL_S)
        found = Findings(sample_share=wanted.sample_share)
        losses = evaluation_child.count_of_losses(bool(anchors), wanted)
        if anchors and wanted.loss:
            found = found._replace(merged=await self._score_of(anchors, found.sample_share, losses))
        try:
            if wanted.base:
                last = losses._replace(part=losses.num_parts - 1)
                found = found._replace(base=await self._evaluate_base(found, last))
            if wanted.answers:
                await self._ask_base(wanted.answers_s)
            if wanted.answers and anchors:
                self.work.take(evaluation_child.count_of_answers(1))
                responses = await self._responses(anchors, ANSWERS_S_MAX)
                samples, general = compare(await self._ask_base(wanted.answers_s), responses)
                found = found._replace(samples=samples, general=general)
        except (OSError, P2PDilocoError) as error:
            return found._replace(problem=str(error))
        return found

    async def _ask_base(self, budget_s: float) -> Responses:
        """Returns the base's responses, which are kept."""
        if self._base_responses is None:
            self.work.take(evaluation_child.count_of_answers(0))
            self._base_responses = await self._responses(await self._base_anchors(), budget_s)
        return self._base_responses

    async def _evaluate_base(self, found: Findings, count: Count) -> HeldOutScore:
        """Evaluates the base on the sample of `found`, unless a kept result is comparable."""
        score = self._base_scores.get(found.sample_share)
        if not (score and found.merged and score.precision == found.merged.precision):
            score = await self._score_of(await self._base_anchors(), found.sample_share, count)
            self._base_scores[found.sample_share] = score
        return score

    async def _base_anchors(self) -> list[Vector]:
        return await asyncio.to_thread(evaluation_child.base_anchors, self._directory, self._spec)

    async def _responses(self, anchors: Sequence[Vector], budget_s: float) -> Responses:
        reply = await self._ask(Request.ANSWERS + AMOUNT.pack(budget_s), anchors)
        return reply.responses

    async def _score_of(
        self, anchors: Sequence[Vector], sample_share: float, count: Count
    ) -> HeldOutScore:
        """Has the learner compute a loss, and notes how long a check takes."""
        self.work.take(count)
        request = Request.EVALUATE + AMOUNT.pack(sample_share)
        counting = asyncio.create_task(self._count_examples(count), name="counting examples")
        try:
            reply = await self._ask(request, anchors)
        finally:
            counting.cancel()
        if sample_share >= STANDARD_SAMPLE and reply.times_its_sample:
            self._check_s = reply.seconds / sample_share
        return reply.score

    async def _count_examples(self, count: Count) -> None:
        """Fills `count` with the learner's examples and passes it to `work`, until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            with suppress(OSError):  # `watch` will find out whether the node has gone.
                counted = await self._reply_to(Request.COUNT, [ExamplesCounted])
                if counted and counted.num_total:
                    self.work.take(count._replace(done=counted.num_done, total=counted.num_total))

    async def _ask(self, request: bytes, anchors: Sequence[Vector]) -> IncomingScored:
        """Sends the learner a request with these weights. Raises ConnectionError if it has no
        result."""
        kinds: list[type[IncomingScored | Refused | Stopping]] = [IncomingScored, Refused, Stopping]
        async with evaluation_child.weights_file(self._directory, anchors) as weights:
            reply = await self._reply_to(request, kinds, weights.fileno())
        if reply is None:
            raise ConnectionError("this machine's node ended during the evaluation")
        if isinstance(reply, Stopping):
            raise GaveWay("this machine's node pauses or leaves")
        if isinstance(reply, Refused):
            raise ConnectionError(f"on this machine, {reply.reason}")
        return reply

    async def _reply_to(
        self, request: bytes, kinds: Sequence[type[Reply]], *fds: int
    ) -> Reply | None:
        """Sends a request, and returns the node's reply, or None if it hangs up without one."""
        reader = MessageReader(kinds)
        async with self._calling(request, *fds) as node:
            while data := await asyncio.get_running_loop().sock_recv(node, 1 << 16):
                for reply in reader.feed(data):
                    return reply
        return None

    @asynccontextmanager
    async def _calling(self, request: bytes, *fds: int) -> AsyncIterator[socket.socket]:
        """Connects to the node, sends the request, and yields the socket.

        The socket belongs to this task and not to the thread, so that a cancellation closes it.
        """
        for path in await asyncio.to_thread(self._socket_paths):
            with socket.socket(socket.AF_UNIX) as node:
                try:
                    await asyncio.to_thread(_send_request, node, path, request, fds)
                except OSError:  # A killed node has left its socket file behind.
                    continue
                yield node
                return
        raise ConnectionError("this machine's node has ended")

    def _socket_paths(self) -> list[Path]:
        directory = self._node_directory
        return list(sockets_of(directory / SCORES_SOCKET)) if directory else []


def _send_request(node: socket.socket, path: Path, request: bytes, fds: Sequence[int]) -> None:
    """Connects and sends without waiting for the node."""
    node.setblocking(False)
    node.connect(str(path))
    socket.send_fds(node, [request], fds)
