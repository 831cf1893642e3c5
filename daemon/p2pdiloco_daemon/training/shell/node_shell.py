"""The loop that feeds events to the core, and has handlers carry out the core's actions.

The core (`p2pdiloco/node.py`) does no I/O, so this shell sends messages, commands the learner, and
saves the core's state and the owner's orders. The actions of merging go to the strategy's handlers.

One task, `NodeShell.run`, owns the core. It takes an event from the inbox, or wakes at the core's
deadline, and starts a task for each action that takes time. A handler catches only the `Expected`
errors, and posts the event that answers its action. Any other error ends the daemon with a
traceback.
"""

import asyncio
import logging
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from p2pdiloco.display import short_id
from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.node import Node
from p2pdiloco.optim.fragment_state import StateDamagedError
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol import actions, events, wire
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning.learner import NO_LONGER_TRAINS
from p2pdiloco.protocol.names import shown_name
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.orders import Order
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.order_file import ORDERS_FILE, write_orders
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.system.waiting import Changes
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.learner.supervision.learner import Died
from p2pdiloco_daemon.training.shell.catch_up import CatchUpHandlers
from p2pdiloco_daemon.training.shell.interface import Expected, HeldOutLoss, LearnerCommands, Shell
from p2pdiloco_daemon.training.shell.strategies.base import StrategyHandlers

INBOX_MAX = 512
"""The inbox length from which peers' messages are refused with status 503. The node's own events
are always queued. They are bounded too, because each action has at most one, and the learner
reports its steps one at a time."""
SENDS_PER_PEER_MAX = 16
"""The most messages in flight to one peer. Further ones are dropped, which is safe because
heartbeats repeat what matters."""
NOTES_KEPT = 200
"""The number of recent notes that are kept for the status page."""
CLOCK_JUMP_S = 1.0
"""The core is told when the wall clock has moved by more than this against the monotonic one."""
SAVED_NODE = "node"
"""The name of the JSON file, without its suffix, in which the core's state is saved."""
NAMES_KEPT = 32
"""The most names of members that are saved. Without them, a restarted node would know members only
by id until their next heartbeat. Only half as many addresses are saved (`PEERS_REMEMBERED`)."""


logger = logging.getLogger(__name__)


class NodeShell:
    """Owns the core, and connects it to the storage, the network and the learner.

    `run` and all handlers run in the task group `tasks`.
    """

    def __init__(
        self,
        node: Node,
        storage: NodeStorage,
        exchange: Exchange,
        tasks: asyncio.TaskGroup,
        strategy: Callable[[Shell], StrategyHandlers],
    ) -> None:
        self.node = node
        self.notes: deque[tuple[float, str]] = deque(maxlen=NOTES_KEPT)
        """The recent lines of `tell`, each with its time on the event loop's clock."""
        self.dropped_sends: Counter[str] = Counter()
        self.first_merge_at: float | None = None
        self.learner: LearnerCommands | None = None
        self.credential_of: Callable[[str], Credential | None] = lambda _: None
        """Returns the checked credential of a peer that was admitted."""
        self.held_out_loss: HeldOutLoss = self._evaluate_in_learner
        """Evaluates a model, by default in the learner. A node without a learner sets its own."""
        self.processed_per_target: float | None = None
        """The tokens of this node's data for each one that the run counts, if that is known."""
        self.wall_clock: Callable[[], float] = time.time
        self.changes = Changes()
        """Notified after each event of the core, and so at least once per heartbeat."""
        self.finished = asyncio.Event()
        """Set while the run is finished."""
        self.num_ends = 0
        """How often the run has finished here. A late merge or an amendment makes it end again."""
        self.has_saved_final_model = False
        """Whether the model with which the run is finished was found on the disk."""
        self.is_twin_rumoured = False
        """Whether a peer has reported a later start of this node. That hints at a copy of the node,
        but proves nothing; see `periodic.outlast_twins`."""
        self.storage = storage
        self.exchange = exchange
        self._tasks = tasks
        self._inbox: asyncio.Queue[events.Event] = asyncio.Queue()
        self._sending: Counter[PeerId] = Counter()
        self._running: set[asyncio.Task[None]] = set()
        self._orders_saved = 0
        """The checksum of the orders that the file holds."""
        self._clock_offset_s = 0.0
        """The wall clock minus the monotonic one, as the core was last told."""
        self._gone = asyncio.Event()
        self._all_sent = asyncio.Event()
        self._all_sent.set()
        self._catch_up = CatchUpHandlers(self)
        self.strategy = strategy(self)

    async def run(self) -> None:
        """Feeds events to the core until the node has left."""
        loop = asyncio.get_running_loop()
        while (deadline := self.node.deadline) is not None:
            event: events.Event = events.Woke()
            try:
                async with asyncio.timeout_at(deadline):
                    event = await self._inbox.get()
            except TimeoutError:
                pass
            self._read_clock(loop.time())
            for action in self.node.handle(event, loop.time()):
                self._carry_out(action)
            if isinstance(event, events.StateReached) and event.record is None:
                self.save()  # A snapshot was loaded, and an older ledger would not fit it.
            elif isinstance(event, events.TwinSeen):
                self.save()  # A restart must continue from the new incarnation.
            if not self.node.is_finished:
                self.finished.clear()
                self.has_saved_final_model = False
            elif not self.finished.is_set():
                self.finished.set()
                self.num_ends += 1
            self.changes.notify()
            await asyncio.sleep(0)  # A full inbox must not starve the transfers.
        self._gone.set()

    def _read_clock(self, now: float) -> None:
        """Reports a jump of the wall clock to the core.

        One cause is a suspend, during which the monotonic clock stops. The core is told only in a
        robust run, because its merge records are dated.
        """
        unix_s = self.wall_clock()
        jump_s = abs(unix_s - now - self._clock_offset_s)
        if self.node.config.is_robust and jump_s > CLOCK_JUMP_S:
            self._clock_offset_s = unix_s - now
            for action in self.node.handle(events.ClockRead(unix_s), now):
                self._carry_out(action)

    @contextmanager
    def learning(self) -> Iterator[None]:
        """Lets the node train during the block. Afterwards it only follows the merges.

        Within the block, the caller sets `learner`, and passes its events to `strategy.on_learner`.
        The last of those must come before the block ends. A later block may bring a new learner.
        """
        self.post(events.LearnerChanged(True))
        try:
            yield
        finally:
            if self.learner:
                self.strategy.on_learner(Died(NO_LONGER_TRAINS, restart_in_s=math.inf))
            self.learner = None
            self.post(events.LearnerChanged(False))

    async def leave(self, timeout_s: float) -> None:
        """Says goodbye to the peers, waits up to `timeout_s` for that, and cancels all handlers."""
        self.post(events.LeaveAsked())
        try:
            async with asyncio.timeout(timeout_s):
                await self._gone.wait()
                await self._all_sent.wait()
        except TimeoutError:
            logger.info("left before all peers had been notified")
        finally:
            for task in self._running:
                task.cancel()

    def save(self) -> None:
        """Saves, in the background, what this node needs after a restart."""
        names = _with_heard_names(self.storage.member_names, self.node)
        self.storage.member_names = names
        self.storage.save_json(SAVED_NODE, saved(self.node, names))
        self._save_orders()

    def _save_orders(self) -> None:
        """Saves the orders if they differ from the file, so that a failed write is tried again."""
        log = self.node.read.orders()
        if log.checksum != self._orders_saved:
            self.storage.disk.save("orders", self._write_orders, log.orders, log.checksum)

    def _write_orders(self, orders: tuple[Order, ...], checksum: int) -> None:
        write_orders(self.storage.store.directory / ORDERS_FILE, orders)
        self._orders_saved = checksum

    def post(self, event: events.Event) -> None:
        """Queues an event for the core. The node's own events are never refused."""
        self._inbox.put_nowait(event)

    def take_orders(self, orders: Sequence[Order]) -> None:
        """Queues unverified orders.

        If the inbox is full they are dropped, and heartbeats bring them again.
        """
        if self._inbox.qsize() < INBOX_MAX:
            self.post(events.OrdersFound(tuple(orders)))

    def take_message(self, peer: str, body: bytes) -> bool:
        """Queues a peer's message, or returns False if the inbox is full.

        Raises PeerError if the message is malformed.
        """
        if self._inbox.qsize() >= INBOX_MAX:
            return False
        message = wire.unpack(body)
        if isinstance(message, wire.Heartbeat) and self._reports_twin(message):
            self.is_twin_rumoured = True
        self.post(events.MessageArrived(PeerId(peer), message, self.credential_of(peer)))
        return True

    def _reports_twin(self, heartbeat: wire.Heartbeat) -> bool:
        """Returns whether the sender has seen a later start of this node than the running one.

        That suggests that a copy of this node runs with our key.
        """
        config = self.node.config
        ours = (each for each in heartbeat.sightings if each.peer == config.me)
        return any(each.incarnation > config.incarnation for each in ours)

    def _carry_out(self, action: actions.Action) -> None:
        """Starts an action that all strategies share, and passes any other to the strategy."""
        match action:
            case actions.Send(peer, message):
                self._send(peer, message)
            case actions.Note(text):
                self.tell(text)
            case actions.FetchRecords(peer, fragment, after_version):
                self.start(
                    self._catch_up.fetch_records(peer, fragment, after_version), "fetch records"
                )
            case actions.CatchUp():
                self.start(self._catch_up.catch_up(action), f"catch up fragment {action.fragment}")
            case actions.SaveOrders():
                self._save_orders()
            case actions.InstallFragment():
                self.strategy.install(action)
            case actions.SteerLearner(rate_factor, batch_factor):
                if self.learner:
                    self.learner.steer(rate_factor, batch_factor)
            case _ if isinstance(action, actions.LearnerSetting):
                self._command_learner(action)
            case _:
                self.strategy.carry_out(action)

    def _command_learner(self, action: actions.LearnerSetting) -> None:
        """Passes a setting to the learner, if one runs. The core repeats it for a new one."""
        if self.learner is None:
            return
        if isinstance(action, actions.AmendLearner):
            self.learner.amend(action.amendment)
        elif isinstance(action, actions.DealBlocks):
            self.learner.deal(action.spans)
        elif isinstance(action, actions.LimitLearner):
            self.learner.limit(action.tokens)
        elif action.is_paused:
            self.learner.pause()
        # A node that was asked to settle joins no more rounds, so its learner stays paused.
        elif not self.node.read.training().is_settling:
            self.learner.resume()

    async def _evaluate_in_learner(self, anchors: Sequence[Vector]) -> HeldOutScore | None:
        if self.learner is None:
            raise P2PDilocoError("the learner is not running")
        return await self.learner.held_out_score(anchors)

    def start(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs `work` in a task that is cancelled when the node leaves."""
        task = self._tasks.create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    def _send(self, peer: PeerId, message: wire.Message) -> None:
        """Starts sending a message, or drops it if too many are already in flight to that peer."""
        if self._sending[peer] >= SENDS_PER_PEER_MAX:
            self.dropped_sends[message.kind] += 1
            return
        self._sending[peer] += 1
        self._all_sent.clear()
        self.start(self._deliver(peer, wire.pack(message)), f"{message.kind} to {peer}")

    async def _deliver(self, peer: PeerId, body: bytes) -> None:
        try:
            await self.storage.written()  # A merge must be on disk before a message mentions it.
            await self.exchange.send(peer, body)
        except Expected as error:
            logger.debug("a message to %s did not arrive: %s", peer, error)
        finally:
            self._sending[peer] -= 1
            if not self._sending[peer]:
                del self._sending[peer]
            if not self._sending:
                self._all_sent.set()

    def tell(self, text: str, log: logging.Logger = logger, *, is_essential: bool = False) -> None:
        """Adds a line to the log and to the status page.

        Brief terminal output shows the line only if it `is_essential`.
        """
        self.notes.append((asyncio.get_running_loop().time(), text))
        log.info("%s", text, extra=ESSENTIAL if is_essential else None)

    def merged(self) -> None:
        """Notes that a merge was applied. The status shows when the first one was."""
        if self.first_merge_at is None:
            self.first_merge_at = asyncio.get_running_loop().time()

    def report_damage(self, error: BaseException) -> None:
        """Tells the core if `error` is about a corrupt state that is still the current one."""
        if isinstance(error, StateDamagedError):
            damaged = error.state
            logger.warning("%s", error)
            if self.storage.replica.state(damaged.fragment) is damaged:
                self.post(events.StateDamaged(damaged.fragment, damaged.version))


def saved(node: Node, names: Mapping[PeerId, str]) -> dict[str, Any]:
    """Returns what a node needs after a restart, as plain data."""
    return {"incarnation": node.config.incarnation, "core": node.save(), "names": names}


def read_names(saved: object) -> dict[PeerId, str]:
    """Returns the valid names among those that were read from the node's saved state."""
    if not isinstance(saved, dict):
        return {}
    return {
        PeerId(peer): name
        for peer, name in saved.items()
        if isinstance(name, str) and shown_name(peer, name) == name
    }


def _with_heard_names(names: Mapping[PeerId, str], node: Node) -> dict[PeerId, str]:
    """Returns `names`, updated with the names of the members that were heard most recently.

    The result has at most `NAMES_KEPT` entries, and the most recently heard member comes last.
    """
    kept = dict(names)
    for member in reversed(node.read.last_heard(NAMES_KEPT)):
        kept.pop(member.peer, None)
        if member.name != short_id(member.peer):  # A member without a name goes by its short id.
            kept[member.peer] = member.name
    return dict(list(kept.items())[-NAMES_KEPT:])
