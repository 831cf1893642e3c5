"""The learner's end of the control socket to the daemon. It never blocks a training step."""

import select
import socket
import threading
from collections import deque
from collections.abc import Callable
from time import perf_counter
from typing import get_args

from p2pdiloco.protocol.blocks import joined, packed, unpacked
from p2pdiloco_daemon.system.processes.channel import MessageReader, pack
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.training.learner.messages import Alive, Command, Message, Routed, StepsDone

REPORT_PERIOD_S = 0.2
"""The shortest time between two `StepsDone` messages. Each one wakes the daemon, which costs the
learner 0.4 ms on a busy machine, and a GPU may take hundreds of steps a second."""

DRAIN_S = 0.5
"""The time limit for the last messages, so that a hung daemon cannot block the learner's exit."""

type Clock = Callable[[], float]
"""A clock in seconds."""


class LearnerSocket:
    """The learner's control socket, which blocks only in `wait`, and briefly in `drain`.

    Consecutive `StepsDone` messages are added up into one. The sum is sent once `REPORT_PERIOD_S`
    has passed and the daemon is reading, or when another message is sent. If the daemon is not
    reading, a new `Alive` replaces one that is last in the queue, and `Routed` is dropped. The
    remaining messages are rare or answer a command, so the backlog stays small.
    """

    def __init__(self, connection: socket.socket, clock: Clock = perf_counter) -> None:
        connection.setblocking(False)
        self._socket = connection
        self._clock = clock
        self._report_at = clock()
        self._reader: MessageReader[Command] = MessageReader(get_args(Command))
        self._waiting: deque[Message] = deque()
        self._unsent = b""
        self._sending = threading.RLock()
        """Guards the backlog, because any thread that runs a pass may call `beat`."""
        self.activity = Activity.LOADING
        self.counts = (0, 0)
        """The counts that heartbeats carry; see `Alive`."""

    def announce(self, activity: Activity) -> None:
        """Tells the watchdog the activity, if it has changed."""
        if activity is not self.activity:
            self.activity = activity
            self.beat()

    def beat(self) -> None:
        """Tells the watchdog that the activity makes progress."""
        self.post(Alive(self.activity.name, *self.counts))

    def count(self, num_done: int, num_total: int) -> None:
        """Sends the activity's counts at once, which later heartbeats repeat."""
        self.counts = (num_done, num_total)
        self.beat()

    def wait(self, timeout_s: float | None = None) -> None:
        """Blocks until the socket is readable, or writable if there is a backlog."""
        self._flush()
        writable = [self._socket] if self._unsent else []
        select.select([self._socket], writable, [], timeout_s)

    def commands(self) -> list[Command]:
        """Sends the backlog if a report is due, and returns the commands that have arrived.

        Raises EOFError once the daemon is gone.
        """
        if self._clock() >= self._report_at:
            self._flush()
        try:
            return self._reader.receive(self._socket)
        except BlockingIOError:
            return []

    def post(self, message: Message) -> None:
        """Queues a message, which is sent now or at a later step boundary. The order is kept.

        A `Routed` is dropped instead while the daemon is not reading.
        """
        with self._sending:
            last_waiting = self._waiting[-1] if self._waiting else None
            match message, last_waiting:
                case Routed(), _ if self._unsent:
                    pass  # The next `Routed` brings newer counts.
                case Alive(), Alive():
                    self._waiting[-1] = message
                    self._flush()
                case StepsDone(), StepsDone() as earlier:
                    self._waiting[-1] = _sum(earlier, message)
                case StepsDone(), _:
                    self._waiting.append(message)
                case _:
                    self._waiting.append(message)
                    self._flush()

    def drain(self) -> None:
        """Sends the backlog before exit, if the daemon reads it soon."""
        self._socket.settimeout(DRAIN_S)
        self._flush()

    def _flush(self) -> None:
        """Sends as much of the backlog as the socket takes. Raises EOFError if it is closed."""
        self._report_at = self._clock() + REPORT_PERIOD_S
        with self._sending:
            while self._unsent or self._waiting:
                if not self._unsent:
                    self._unsent = pack(self._waiting.popleft())
                try:
                    num_sent = self._socket.send(self._unsent)
                except BlockingIOError, TimeoutError:
                    return
                except ConnectionError as error:
                    raise EOFError from error
                self._unsent = self._unsent[num_sent:]


def _sum(earlier: StepsDone, later: StepsDone) -> StepsDone:
    """Combines two consecutive reports of steps into one."""
    # Each report lists the blocks of training data that were begun, as packed ranges of numbers.
    block_ranges = unpacked(earlier.blocks + later.blocks)
    return StepsDone(
        step=later.step,
        steps=earlier.steps + later.steps,
        tokens=earlier.tokens + later.tokens,
        step_s=earlier.step_s + later.step_s,
        stall_s=earlier.stall_s + later.stall_s,
        loss=later.loss,
        step_queued_s=earlier.step_queued_s + later.step_queued_s,
        stall_queued_s=earlier.stall_queued_s + later.stall_queued_s,
        learning_rate=later.learning_rate,
        blocks=packed(joined(block_ranges)),
        processed_tokens=earlier.processed_tokens + later.processed_tokens,
        gradient_norm=later.gradient_norm,
    )
