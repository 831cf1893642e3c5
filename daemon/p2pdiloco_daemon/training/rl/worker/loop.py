"""The rollout worker's main loop, which generates with the daemon's current policy.

The policy's weights arrive in shared memory. The engine generates with them in batches, a few
tokens per step. `Answers` feeds it the API's requests. In an RL run, `Turns` also feeds it the
model's turns in the run's tasks. On the owner's node, `Evaluations` plays the held-out tasks.

The worker and the learner use the device in turns. The worker lets go of it while idle, and offers
it to the learner between two engine steps. Its cache may shrink while the learner needs the memory.

The loop handles commands between engine steps, and blocks on them when idle. It ends on `Stop`, or
when the control socket closes.
"""

import select
import socket
import threading
import time
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import assert_never, get_args

import torch

from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.rollout.backend import Backend, with_room
from p2pdiloco.rollout.costs import REPORT_SMOOTHING
from p2pdiloco_daemon.system.processes.channel import ChannelError, MessageReader, pack
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors, Vector
from p2pdiloco_daemon.training.learner.child.shared_device import SharedDevice
from p2pdiloco_daemon.training.learner.weights_digest import digest_of
from p2pdiloco_daemon.training.memory.worker_needs import WorkerPlan
from p2pdiloco_daemon.training.rl.worker.answers import Answers
from p2pdiloco_daemon.training.rl.worker.detokenizer import Detokenizer
from p2pdiloco_daemon.training.rl.worker.evaluations import Evaluations
from p2pdiloco_daemon.training.rl.worker.messages import (
    Cancel,
    Command,
    DraftFrom,
    EngineLoad,
    Evaluate,
    Installed,
    InstallWeights,
    Message,
    Noted,
    Play,
    RequestRefused,
    Speeds,
    Start,
    Stop,
    Submit,
)
from p2pdiloco_daemon.training.rl.worker.turns import Turns

LOAD_PERIOD_S = 0.2
"""The shortest time between two load reports while the engine is busy."""
SPEEDS_PERIOD_S = 1.0
"""The shortest time between two reports of the engine's speeds after steps."""
RECALIBRATION_S = 60.0
"""The shortest time between two calibrations, each of which takes a few seconds."""
NO_VERSION = -1
"""The policy version before the first weights."""

Clock = Callable[[], float]

IDLE_S = 1.0
"""An idle worker checks this often whether it has work that no command announces: the death of its
backend's server, or held-out tasks that have waited for the learner."""


class WallClockRatio:
    """The smoothed ratio of wall time to the engine's clock, which may be CPU time.

    The engine measures its speed by its own clock. The ratio converts that speed to what others can
    expect of this worker on a machine that also does other work.
    """

    def __init__(self) -> None:
        self._wall_s = 0.0
        self._engine_s = 0.0

    def observe(self, wall_s: float, engine_s: float) -> None:
        self._wall_s += REPORT_SMOOTHING * (wall_s - self._wall_s)
        self._engine_s += REPORT_SMOOTHING * (engine_s - self._engine_s)

    @property
    def factor(self) -> float:
        return self._wall_s / self._engine_s if self._engine_s else 1.0


class RolloutLoop:
    """Alternates between commands and engine steps. Its thread must hold the device."""

    def __init__(
        self,
        control: WorkerSocket,
        memory: SharedTensors,
        fragments: Sequence[Fragment],
        engine: Backend,
        detokenizer: Detokenizer,
        length_max: int,
        *,
        device: SharedDevice,
        plan: WorkerPlan,
        turns: Turns | None = None,
        evaluations: Evaluations | None = None,
        clock: Clock = time.perf_counter,
    ) -> None:
        """`length_max` is the training length. Only RL runs have `turns` and `evaluations`."""
        self._length_max = length_max
        self._control = control
        self._memory = memory
        self._fragments = fragments
        self._engine = engine
        self._device = device
        self._plan = plan
        self._turns = turns
        self._evaluations = evaluations
        self._clock = clock
        self._answers = Answers(
            engine,
            detokenizer,
            control.post,
            length_max,
            has_turns=turns is not None,
            waiting=partial(device.released, control.beat),
        )
        self._num_tokens = 0
        self._busy_s = 0.0
        self._wall_ratio = WallClockRatio()
        now = clock()
        self._load_due_at = now
        self._speeds_reported_at = now
        self._last_load: EngineLoad | None = None
        self._calibrated_at = now
        self._has_generated = False
        """Whether the engine has had a request since the last install."""
        self._are_speeds_stale = False
        """Whether the engine has had no work for a whole RL step, and none since."""
        self._cache_bytes = plan.cache_bytes
        self._has_capacity_changed = False
        self._stopping = False

    def run(self) -> None:
        """Runs until `Stop`, or until the daemon is gone."""
        try:
            with self._device.following_learner(self._divide_memory):
                while not self._stopping:
                    self.iterate()
        except EOFError:
            pass
        finally:
            self._answers.close()

    def iterate(self) -> None:
        """Handles commands, waiting for one if idle, and then does a piece of each kind of work."""
        self._report_load()
        if self._has_capacity_changed and self._engine.version != NO_VERSION:
            self._report_speeds()
        is_idle = not (self._engine.has_work or self._may_evaluate())
        commands = self._receive(is_idle)
        for command in commands:
            self._handle(command)
        if is_idle and not commands:
            self._recalibrate_if_due()
        self._divide_memory()
        if self._engine.has_work:
            self._step()
        if self._evaluations is not None:
            self._evaluations.report()
            if self._may_evaluate():
                self._divide_memory()
                self._evaluations.step()

    def _receive(self, is_idle: bool) -> list[Command]:
        """Lets the learner have the device if it is waiting, and returns the new commands."""
        if not is_idle:
            self._device.offer(self._control.beat)
            return self._control.commands(wait=False)
        with self._device.released(self._control.beat):
            return self._control.commands(wait=True)

    def _may_evaluate(self) -> bool:
        """Returns whether held-out tasks are to be played. They wait while the learner steps."""
        has_work = self._evaluations is not None and self._evaluations.has_work
        return has_work and not self._device.is_learning

    def _divide_memory(self) -> None:
        """Divides the memory among the learner's passes, the held-out tasks and the engine.

        The learner's thread calls this too, so it sends nothing.
        """
        plan = self._plan
        cache_bytes = plan.cache_bytes
        held_out_bytes = 0
        if self._device.is_learning:
            cache_bytes = plan.learning_cache_bytes
        elif self._may_evaluate():
            cache_bytes = plan.evaluating_cache_bytes
            held_out_bytes = plan.held_out_cache_bytes
        if self._evaluations is not None:
            self._evaluations.limit_cache(held_out_bytes)
        if cache_bytes != self._cache_bytes:
            self._cache_bytes = cache_bytes
            self._engine.limit_cache(cache_bytes)
            self._has_capacity_changed = True

    def _with_room[T](self, work: Callable[[], T]) -> T:
        note = Noted("the rollout worker ran out of memory, and now uses less")
        return with_room(self._engine, work, partial(self._control.post, note))

    def _handle(self, command: Command) -> None:
        match command:
            case Submit():
                self._submit(command)
            case Play() if self._turns is not None:
                self._turns.submit(command)
            case Evaluate() if self._evaluations is not None:
                vectors = self._memory.outgoing
                self._evaluations.submit(command, self._weights_in(vectors), digest_of(vectors))
            case DraftFrom():
                assert self._turns is not None, "only RL runs have episodes"
                self._turns.draft_from(command.episode)
            case Play() | Evaluate():
                reason = "the run learns from text; it has no trajectories"
                self._control.post(RequestRefused(command.id, reason, is_busy=False))
            case Cancel():
                self._cancel(command.id)
            case InstallWeights():
                self._install(command)
            case Stop():
                self._stopping = True
            case Start():
                raise ChannelError("a worker is started once, got Start again")
            case _:
                assert_never(command)

    def _cancel(self, number: int) -> None:
        if str(number) in self._answers:
            self._answers.end(str(number))
        for work in (self._turns, self._evaluations):
            if work is not None:
                work.cancel(number)

    def _weights_in(self, vectors: Sequence[Vector]) -> dict[str, torch.Tensor]:
        """Returns the trained tensors by name, as views of one vector for each fragment."""
        return {
            slot.name: torch.from_numpy(vector[slot.span]).view(slot.shape)
            for fragment, vector in zip(self._fragments, vectors, strict=True)
            for slot in fragment.slots
        }

    def _submit(self, command: Submit) -> None:
        if self._engine.version == NO_VERSION:
            reason = "the worker has no weights yet; ask again in some seconds"
            self._control.post(RequestRefused(command.id, reason, is_busy=True))
            return
        self._answers.submit(command)

    def _install(self, command: InstallWeights) -> None:
        """Copies the policy from shared memory into the engine, and answers with `Installed`."""
        started = self._clock()
        weights = self._weights_in(self._memory.incoming)
        is_first = self._engine.version == NO_VERSION
        self._with_room(partial(self._engine.swap, weights, command.version))
        swap_s = self._clock() - started  # The daemon derives its pause between swaps from this.
        if is_first:
            self._with_room(self._engine.calibrate)
            self._calibrated_at = self._clock()
        if self._turns is not None:
            self._are_speeds_stale = not (is_first or self._has_generated)
            self._has_generated = False
            self._turns.policy_changed()
        self._report_speeds()
        self._control.post(Installed(command.version, swap_s))

    def _recalibrate_if_due(self) -> None:
        """Measures the speeds anew if the dispatcher keeps passing this worker over.

        Only work corrects the speeds, so a worker that was once slow might never get turns again.
        """
        engine = self._engine
        started = self._clock()
        is_due = self._are_speeds_stale and started >= self._calibrated_at + RECALIBRATION_S
        if not is_due or engine.has_work:
            return
        engine_s = engine.busy_s
        engine.pace.forget()
        self._with_room(engine.calibrate)
        self._calibrated_at = self._clock()
        self._are_speeds_stale = False
        self._wall_ratio = WallClockRatio()
        self._wall_ratio.observe(self._calibrated_at - started, engine.busy_s - engine_s)
        self._report_speeds()

    def _step(self) -> None:
        self._has_generated = True
        self._are_speeds_stale = False
        started = self._clock()
        engine_s = self._engine.busy_s
        for progress in self._with_room(self._engine.step):
            if progress.id in self._answers:
                self._num_tokens += self._answers.take(progress)
            elif self._turns is not None:
                self._num_tokens += len(progress.tokens)
                self._turns.take(progress)
        busy_s = self._clock() - started
        self._busy_s += busy_s
        self._wall_ratio.observe(busy_s, self._engine.busy_s - engine_s)
        if self._clock() >= self._speeds_reported_at + SPEEDS_PERIOD_S:
            self._report_speeds()

    def _report_load(self) -> None:
        """Sends a changed load every `LOAD_PERIOD_S`, and before going idle."""
        now = self._clock()
        engine = self._engine
        if now < self._load_due_at and engine.has_work:
            return
        load = EngineLoad(
            running=engine.num_running,
            waiting=engine.num_waiting,
            cache_share=engine.cache_share,
            version=engine.version,
            tokens=self._num_tokens,
            drafted=engine.num_drafted,
            held=engine.num_held,
            busy_s=self._busy_s,
        )
        if load != self._last_load:
            self._control.post(load)
        self._last_load = load
        self._load_due_at = now + LOAD_PERIOD_S

    def _report_speeds(self) -> None:
        """Sends the engine's capacity and its speeds in wall time, by which turns are placed."""
        engine = self._engine
        factor = self._wall_ratio.factor
        pace = engine.pace.token_s
        num_rows = engine.num_rows_of(self._length_max)
        self._control.post(
            Speeds(
                num_rows=num_rows,
                row_tokens=num_rows * self._length_max,
                cache_tokens=engine.prefix_tokens,
                prefill_tokens_per_s=engine.pace.prefill_tokens_per_s / factor,
                batches=array("i", [batch for batch, _seconds in pace]).tobytes(),
                token_s=array("f", [seconds * factor for _batch, seconds in pace]).tobytes(),
            )
        )
        self._speeds_reported_at = self._clock()
        self._has_capacity_changed = False


class WorkerSocket:
    """The worker's end of the control socket. It raises EOFError once the daemon is gone.

    Sends block, which is safe because the daemon always reads.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._reader: MessageReader[Command] = MessageReader(get_args(Command))
        self._sending = threading.Lock()
        """Any thread that runs a pass may call `beat` while the worker loads."""

    def receive_start(self) -> Start:
        """Receives the first command. The daemon sends nothing more before `Ready`, unless it stops
        the worker."""
        while not (commands := self.commands(wait=True)):
            pass
        match commands:
            case [Start() as start]:
                return start
            case [Start(), Stop()]:
                raise EOFError
        raise ChannelError(f"expected Start and nothing else, got {commands!r:.80}")

    def commands(self, *, wait: bool) -> list[Command]:
        """Returns the received commands. With `wait`, it waits up to `IDLE_S` for one.

        A large command is read in one call, since the learner may take a step between two calls.
        """
        commands: list[Command] = []
        while not commands and select.select([self._socket], [], [], IDLE_S if wait else 0)[0]:
            commands = self._reader.receive(self._socket)
        return commands

    def post(self, message: Message) -> None:
        try:
            with self._sending:
                self._socket.sendall(pack(message))
        except ConnectionError as error:
            raise EOFError from error

    def beat(self) -> None:
        """Tells the daemon's watchdog that the worker makes progress, by a note without a text."""
        with suppress(EOFError):  # The next command or message finds that out too.
            self.post(Noted(""))

    def close(self) -> None:
        self._socket.close()
