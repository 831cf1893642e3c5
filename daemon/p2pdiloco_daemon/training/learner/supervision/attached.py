"""The daemon's handle on a user's script that has attached in place of the learner process.

The daemon neither starts nor ends the script (docs/how-to/attach.md). `Stop` therefore means
something else to a script: the run is finished, and `incoming` holds its final model.

`AttachedLearner` serves the script's connection. `ScriptAdvice` warns the script when its steps are
not merged, and tells it how long to *linger* after its training loop, so that its last ones are.
"""

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import AbstractAsyncContextManager, suppress

from p2pdiloco.errors import UserError
from p2pdiloco.node import JOIN_PATIENCE_S, Node
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.processes.channel import READ_BYTES, ChannelError, MessageReader
from p2pdiloco_daemon.system.processes.child import Connection
from p2pdiloco_daemon.system.processes.shared_memory import Vector, memory_bytes
from p2pdiloco_daemon.system.processes.supervisor import kept_alive
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.messages import (
    Advise,
    Command,
    Limit,
    Linger,
    LoopEnded,
    Message,
    Stop,
)
from p2pdiloco_daemon.training.learner.supervision.learner import (
    Detached,
    Learner,
    LearnerOptions,
    OnEvent,
)
from p2pdiloco_daemon.training.learner.supervision.listener import LearnerSlot, ScriptListener

UNREAD_BYTES_MAX = 1 << 20
"""The most bytes of commands that a script may leave unread. Beyond that it is disconnected, and
must attach again."""

KEPT_BYTES_MAX = 1 << 30
"""Shared memory up to this size stays allocated between transfers. If it were released, the page
faults would cost the script several times as long as the copy itself."""

POLL_S = 0.2
"""The interval at which the unread commands, the end of the run and new advice are checked."""
WINDOW_S = 60.0
"""The shortest window of time over which the ledger is judged."""
WINDOW_PERIODS = 4
"""The window also spans at least this many periods, because a single round may fail without
anything being wrong."""

CHECK_S = 60.0
"""After its loop, a script waits for one window plus this time. The time lets another node check
work that this one has merged alone, before it accepts that work."""
LINGER_MAX_S = 600.0
"""The longest time that a script waits after its loop."""
_SAME_BATCHES = (
    "the member {name} has begun with the same batches as this script, so together they learn "
    "little more than one; give each member its own seed or its own data"
)


logger = logging.getLogger(__name__)


def require_attachable(spec: RunSpec, compute: ComputeOptions, *, has_data: bool) -> None:
    """Raises UserError unless the run suits the kind of learner that this node has."""
    if not compute.attach:
        if spec.model.module:
            raise UserError(
                f"the members of the run {spec.name} bring its model in a training script; get "
                "that from the owner, and give the invite to its call of p2pdiloco.attach"
            )
        return
    if has_data:
        raise UserError("a script reads its own data; leave out --data")
    reason = why_not_attachable(spec)
    if reason:
        raise UserError(f"no script can attach to the run {spec.name}: {reason}")


def why_not_attachable(spec: RunSpec) -> str | None:
    """Returns the reason why no script can attach to this run, or None if one can."""
    sync = spec.sync
    if spec.traits.rolls_out:
        return "it learns from the swarm's own rollouts"
    if sync.strategy in ("diloco", "factored") or (sync.gossips and sync.mix == "GlobalM1LocalM2"):
        return f"its sync.strategy {sync.strategy} makes learners wait, which a script never does"
    return None


def attached_learner(
    options: LearnerOptions,
    on_event: OnEvent,
    executor: Executor,
    listener: ScriptListener,
    anchors: Callable[[], list[Vector] | None],
    finished: asyncio.Event,
    node: Node,
) -> AbstractAsyncContextManager[AttachedLearner]:
    """Accepts an attached script during the block, as `running_learner` runs a process.

    `anchors` returns the node's model, or None while a fragment is missing.
    """
    return kept_alive(
        lambda fd: AttachedLearner(
            options, on_event, executor, fd, listener, anchors, finished, node
        ),
        [fragment.size for fragment in options.fragments],
    )


class AttachedLearner(Learner):
    """A `Learner` that serves whichever script connects, and starts no process of its own."""

    def __init__(
        self,
        options: LearnerOptions,
        on_event: OnEvent,
        executor: Executor,
        memory_fd: int,
        listener: ScriptListener,
        anchors: Callable[[], list[Vector] | None],
        finished: asyncio.Event,
        node: Node,
    ) -> None:
        super().__init__(options, on_event, executor, memory_fd)
        self._transfers.returns_memory = memory_bytes(self.sizes) > KEPT_BYTES_MAX
        self._listener = listener
        self._anchors = anchors
        self._finished = finished
        self._node = node
        self._script: Connection[Command] | None = None

    async def keep_alive(self) -> None:
        """Offers the learner's slot to scripts until the node stops."""
        self._on_event(Detached("no script has attached yet", is_first=True))
        self._listener.slot = LearnerSlot(self._memory_fd, self._has_model, self._serve)
        await self._stopping.wait()

    async def stop(self) -> None:
        self._listener.slot = None
        self._stopping.set()
        if self._script:
            self._script.writer.transport.abort()

    def evaluate(self) -> None:
        """Does nothing, because a script decides for itself when to evaluate."""

    async def held_out_score(self, anchors: Sequence[Vector]) -> None:
        """Returns None, because the daemon has no access to a script's held-out data."""

    def limit(self, tokens: int | None) -> None:
        """Does nothing. A script cannot wait, so a limit would only waste its steps."""

    def _has_model(self) -> bool:
        return self._anchors() is not None

    def _ready_child(self) -> Connection[Command] | None:
        return self._script if self._script and self._script.is_ready else None

    async def _serve(self, connection: socket.socket) -> None:
        """Serves one connected script until it leaves, and then reports `Detached`."""
        reader, writer = await asyncio.open_unix_connection(sock=connection)
        script: Connection[Command] = Connection(reader=reader, writer=writer)
        self._script = script
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._run_alongside(script), name="installs for the script")
                tasks.create_task(self._end(script), name="the end for the script")
                tasks.create_task(self._advise(script), name="advice for the script")
                reason = await self._listen_to(script)
                tasks.cancel()
        finally:
            self._script = None
            writer.transport.abort()
            self._on_exit("")
        if not self._stopping.is_set():
            self._on_event(Detached(reason))

    async def _listen_to(self, script: Connection[Command]) -> str:
        """Delivers the script's messages until the connection ends, and returns why it ended."""
        reader: MessageReader[Message] = MessageReader(self.messages)
        try:
            with suppress(ConnectionError):
                while data := await script.reader.read(READ_BYTES):
                    for message in reader.feed(data):
                        await self._deliver(script, message)
        except ChannelError as error:
            return f"the script sent garbage: {error}"
        return "the script has left"

    async def _deliver(self, child: Connection[Command], message: Message) -> None:
        if isinstance(message, LoopEnded):
            self._set_step_snapshots(False)
            child.send(Limit(0))  # no further step will come, so no snapshot may wait for one
        await super()._deliver(child, message)

    async def _advise(self, script: Connection[Command]) -> None:
        """Sends the script new warnings, what the node waits for, and how long to stay."""
        advice = ScriptAdvice(self._node)
        last_linger: Linger | None = None
        last_awaited = ""
        while True:
            await asyncio.sleep(POLL_S)
            linger = advice.linger()
            if linger and linger != last_linger:
                script.send(linger)
            last_linger = linger
            awaited = self._node.read.progress().why_not_started
            if awaited and awaited != last_awaited:
                script.send(Advise(awaited))
            last_awaited = awaited
            for text in advice.news():
                # The script prints the text itself, so logging a warning would show it twice.
                logger.info("%s", text)
                script.send(Advise(text))

    async def _end(self, script: Connection[Command]) -> None:
        """Sends the final model once the run is finished and the script has caught up.

        Until then, it disconnects a script that leaves too many commands unread.
        """
        while not (self._finished.is_set() and self._is_up_to_date(script)):
            if script.num_unsent > UNREAD_BYTES_MAX:
                script.writer.transport.abort()
                return
            await asyncio.sleep(POLL_S)
        script.is_ready = False  # stops any further installs
        await self._transfers.write_model(self._anchors() or [])
        script.send(Stop())

    def _is_up_to_date(self, script: Connection[Command]) -> bool:
        """Returns whether the node has the whole model and no transfer to the script is open."""
        is_busy = script.installing or self._transfers.is_busy
        return script.is_ready and not is_busy and self._has_model()


class ScriptAdvice:
    """Tells an attached script when its steps are being wasted, and when it may exit.

    The advice is derived from the node's core, mostly from its ledger of pending, merged, rejected
    and lost tokens. Each kind of warning is given once.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._kinds_given: set[str] = set()
        self._window_started_at = node.read.now()
        self._totals_before = node.read.script().tokens
        self._attached_at = node.read.now()
        self._linger_s = 0.0
        self._last_versions: list[int] = []
        """Each fragment's version when, after the script's loop, no token was pending any more. The
        list is empty until then."""

    def linger(self) -> Linger | None:
        """Returns how long the script should stay, or None while its training loop still runs.

        Once the script may exit, `Linger.is_merged` says whether its last steps count as merged.
        They do if none of their tokens is pending and at least half were merged, because any round
        may lose some of the work in flight.
        """
        node = self._node
        script = node.read.script()
        before = script.tokens_at_loop_end
        if before is None:
            return None
        is_pending = script.has_pending_tokens
        if not (is_pending or self._last_versions):
            self._last_versions = [fragment.version for fragment in node.read.fragments()]
        if (is_pending and node.read.rounds().lacks_quorum) or self._is_passed_on():
            after = script.tokens
            is_mostly_merged = 2 * (after.merged - before.merged) >= before.pending
            return Linger(0.0, is_mostly_merged and not after.pending)
        if not self._linger_s:
            self._linger_s = min(LINGER_MAX_S, self._window_s() + CHECK_S)
        return Linger(self._linger_s)

    def _is_passed_on(self) -> bool:
        """Returns whether another node holds the last merges, or there is no node to hold them.

        If a bootstrap peer is heard, only bootstrap peers count, and otherwise all ready members
        do. In gossip the bootstrap peer lags behind, so it is treated as not heard.
        """
        if not self._last_versions:
            return False
        node = self._node
        heard = [heartbeat for _, heartbeat in node.read.heard()]
        bootstrap_peers = [each for each in heard if each.is_owner and not node.config.gossip]
        holders = bootstrap_peers or [each for each in heard if each.ready]
        if not holders:
            return node.read.now() > self._attached_at + JOIN_PATIENCE_S
        return any(self._has_last_merges(holder) for holder in holders)

    def _has_last_merges(self, heartbeat: Heartbeat) -> bool:
        """Returns whether the heartbeat's sender holds the merges of the script's last steps."""
        return all(
            heartbeat.heads[p].version >= version for p, version in enumerate(self._last_versions)
        )

    def _window_s(self) -> float:
        """Returns the length of the window over which the ledger is judged."""
        read = self._node.read
        return max(WINDOW_S, WINDOW_PERIODS * max(read.rounds().period_s, read.training().step_s))

    def news(self) -> list[str]:
        """Returns the warnings that apply now and have not been given before."""
        found = {kind: text for kind, text in self._findings() if kind not in self._kinds_given}
        self._kinds_given.update(found)
        return list(found.values())

    def _findings(self) -> Iterator[tuple[str, str]]:
        """Yields the kind and text of each warning that applies, and starts a new window if due."""
        node = self._node
        script = node.read.script()
        training = node.read.training()
        own_tag = script.batches_tag
        heard = node.read.heard() if own_tag else []
        twins = [member.name for member, heartbeat in heard if heartbeat.batches_tag == own_tag]
        if twins:
            yield "twin", _SAME_BATCHES.format(name=twins[0])
        accusation = node.read.defences().flagged.get(node.config.me)
        if accusation:
            yield "flagged", f"the others leave this script's steps out: {accusation.reason}"
        # A window is judged only if the script was meant to train and took steps throughout.
        if training.is_stalled or node.read.progress().is_ending or not training.step_s:
            self._begin_window(script.tokens)
        if node.read.now() - self._window_started_at > self._window_s():
            yield from self._judge(script.tokens)
            self._begin_window(script.tokens)

    def _begin_window(self, totals: Totals) -> None:
        self._window_started_at = self._node.read.now()
        self._totals_before = totals

    def _judge(self, totals: Totals) -> Iterator[tuple[str, str]]:
        """Yields a warning if the window's steps were mostly dropped, or none was merged."""
        node = self._node
        merged = totals.merged - self._totals_before.merged
        dropped = _dropped(totals) - _dropped(self._totals_before)
        lately = f"in the last {node.read.now() - self._window_started_at:.0f} s"
        if dropped.total() > max(0, merged):
            reason = dropped.most_common(1)[0][0]
            yield "dropped", f"most of this script's steps {lately} were not merged: {reason}"
        elif not merged and not node.config.gossip:
            quorum = node.config.times.quorum
            why = (
                f"a merge needs {quorum} members that train"
                if quorum > 1
                else "see the status page"
            )
            yield "waiting", f"none of this script's steps has been merged {lately}; {why}"


def _dropped(totals: Totals) -> Counter[str]:
    """Returns the tokens that were rejected or lost, by reason."""
    return Counter(totals.rejected) + Counter(totals.lost)
