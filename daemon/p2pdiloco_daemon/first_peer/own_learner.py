"""Has the learner of the owner's node score for the first peer, whenever that node runs."""

import asyncio
import json
import socket
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.libp2p.control_sockets import sockets_of
from p2pdiloco_daemon.first_peer import scoring
from p2pdiloco_daemon.first_peer.scoring import Findings, ScoreOptions
from p2pdiloco_daemon.learner.deadline import ScoreDeadline
from p2pdiloco_daemon.learner.handshake import Refused
from p2pdiloco_daemon.learner.lending import BEAT_S, READY, SOCKET_OWNER, Request
from p2pdiloco_daemon.learner.messages import IncomingScored
from p2pdiloco_daemon.system.processes.channel import MessageReader

RETURN_S = 30.0
"""A node that has gone is expected back for this long, since a killed one is restarted."""
FIRST_DEADLINE_S = 3600.0
"""The first score's timeout, enough for billions of parameters on one busy core."""
LOOK_S = 1.0


class Presence(Enum):
    """Whether the owner's node runs, with what that means for the scores."""

    ABSENT = None
    EXPECTED = "Scores wait for this machine's learner."
    READY = "This machine's learner scores between its steps."


class OwnLearner:
    """Scores in the learner of the node in `node_directory`, or without one in a child."""

    def __init__(
        self, spec: RunSpec, directory: Path, node_directory: Path | None, threads: int
    ) -> None:
        self.presence = Presence.ABSENT
        self._spec, self._directory, self._threads = spec, directory, threads
        self._node_directory = node_directory
        self._deadline = ScoreDeadline(FIRST_DEADLINE_S)

    async def watch(self, concluded: asyncio.Event, is_expected: bool) -> None:
        """Keeps `presence` current. This also keeps a finished node running until `concluded`."""
        loop = asyncio.get_running_loop()
        expected_until = loop.time() + RETURN_S * is_expected
        while True:
            self.presence = Presence.EXPECTED if loop.time() < expected_until else Presence.ABSENT
            if not concluded.is_set():
                with suppress(OSError), await asyncio.to_thread(self._call, Request.WATCH) as node:
                    while not concluded.is_set() and (beats := await loop.sock_recv(node, 4096)):
                        self.presence = Presence.READY if beats[-1:] == READY else Presence.EXPECTED
                        expected_until = loop.time() + RETURN_S
            if self.presence is Presence.READY:
                self.presence = Presence.EXPECTED
            await asyncio.sleep(LOOK_S)

    async def examine(self, anchors: Sequence[Vector], wanted: ScoreOptions) -> Findings:
        """Scores like `scoring.examine`. The final score is retried if the node has come or
        gone."""
        async with self._deadline.applied():
            if wanted.samples:
                with suppress(ConnectionError):
                    return await self._examine(anchors, wanted)
                await asyncio.sleep(2 * BEAT_S)
            return await self._examine(anchors, wanted)

    async def _examine(self, anchors: Sequence[Vector], wanted: ScoreOptions) -> Findings:
        while self.presence is Presence.EXPECTED:  # noqa: ASYNC110 (`watch` polls too)
            await asyncio.sleep(LOOK_S)
        if self.presence is Presence.READY:
            return await self._in_learner(anchors, wanted)
        child = asyncio.create_task(
            scoring.examine(self._spec, self._directory, anchors, wanted, self._threads)
        )
        try:
            while self.presence is Presence.ABSENT:
                if (await asyncio.wait((child,), timeout=BEAT_S))[0]:
                    return child.result()
        finally:
            if child.cancel():
                await asyncio.wait((child,))
        raise ConnectionError("this machine's node has started, and needs the memory")

    async def _in_learner(self, anchors: Sequence[Vector], wanted: ScoreOptions) -> Findings:
        found = Findings((await self._ask(Request.SCORE, anchors)).measured if anchors else None)
        try:
            if wanted.base or wanted.samples:
                base = await asyncio.to_thread(scoring.base_anchors, self._directory, self._spec)
            if wanted.base:
                found = found._replace(base=(await self._ask(Request.SCORE, base)).measured)
            if wanted.samples:
                both = [
                    (await self._ask(Request.ANSWERS, each)).answers for each in (base, anchors)
                ]
                found = found._replace(samples=scoring.samples_of(*map(json.loads, both)))
        except (OSError, P2PDilocoError) as error:
            return found._replace(problem=str(error))
        return found

    async def _ask(self, request: Request, anchors: Sequence[Vector]) -> IncomingScored:
        reader = MessageReader[IncomingScored | Refused]([IncomingScored, Refused])
        async with scoring.weights_file(self._directory, anchors) as weights:
            with await asyncio.to_thread(self._call, request, weights.fileno()) as node:
                while data := await asyncio.get_running_loop().sock_recv(node, 1 << 16):
                    for reply in reader.feed(data):
                        if isinstance(reply, Refused):
                            raise ConnectionError(f"on this machine, {reply.reason}")
                        return reply
        raise ConnectionError("this machine's node ended during the score")

    def _call(self, request: Request, *fds: int) -> socket.socket:
        """Returns a connection on which the request was sent. It never waits for the node."""
        for path in sockets_of(self._node_directory / SOCKET_OWNER) if self._node_directory else ():
            node = socket.socket(socket.AF_UNIX)
            try:
                node.setblocking(False)
                node.connect(str(path))
                socket.send_fds(node, [request.value], fds)
                return node
            except OSError:  # a killed node has left its socket
                node.close()
        raise ConnectionError("this machine's node has ended")
