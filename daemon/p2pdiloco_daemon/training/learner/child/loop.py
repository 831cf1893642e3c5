"""The learner's main loop, which takes inner steps and handles commands between them.

Between two steps it exchanges fragments with the daemon (see `fragment_server.py`), evaluates if it
was asked to, and sometimes saves a checkpoint with the optimizer's state and the position in the
data, but no weights. The time for exchanges and saves is reported as a stall.

The loop waits only while the daemon holds it back, a fragment is missing, or its feed has no batch.
The last happens only in an RL run, whose episodes come from the daemon.
"""

import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import assert_never

from p2pdiloco.errors import StoreError
from p2pdiloco.protocol.blocks import packed
from p2pdiloco_daemon.storage.write_budget import CHECKPOINT_SHARE, seconds_to_earn
from p2pdiloco_daemon.system.disk import is_disk_full
from p2pdiloco_daemon.system.processes.channel import ChannelError
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.system.processes.watchdog import HEARTBEAT_S, Activity
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.control import Clock, LearnerSocket
from p2pdiloco_daemon.training.learner.child.fragment_server import FragmentServer
from p2pdiloco_daemon.training.learner.child.interface import Evaluator, Feed, Trainer, reply_to
from p2pdiloco_daemon.training.learner.child.shared_device import SharedDevice

CHECKPOINT_PERIOD_S = 60.0
"""The shortest time between two inner checkpoints. The `write_budget` may lengthen it."""
MOMENTS = 2
"""A checkpoint has at most this many float32 values for each parameter."""

CHECKPOINT_SHARE_MAX = 0.02
"""The largest fraction of time that checkpoints may take. A large model is saved less often."""


class LearnerProcess:
    """Runs the main loop and saves inner checkpoints. It evaluates only on request.

    `queued` is a clock of the time that this thread has waited for a core. `configure` applies the
    daemon's `LearnerSettings` to the trainer. `write_limit` is the user's budget for disk writes in
    bytes per day, if there is one. `stepping` is the activity of all steps but the first. The
    calling thread holds `device`, which it may share with a rollout worker.
    """

    def __init__(
        self,
        control: LearnerSocket,
        memory: SharedTensors,
        trainer: Trainer,
        evaluator: Evaluator,
        checkpoint: Path,
        clock: Clock = time.perf_counter,
        queued: Clock = lambda: 0.0,
        feed: Feed | None = None,
        after_step: Callable[[], None] = lambda: None,
        write_limit: int | None = None,
        configure: Callable[[messages.LearnerSettings], None] = lambda _: None,
        stepping: Activity = Activity.TRAINING,
        device: SharedDevice | None = None,
    ) -> None:
        self._device = device or SharedDevice()
        self._control = control
        self._server = FragmentServer(control, memory, trainer, self._handle, clock)
        self._feed = feed or Feed()
        self._server.on_installed = self._feed.on_installed
        self._trainer = trainer
        self._evaluator = evaluator
        self._checkpoint = checkpoint
        self._clock = clock
        self._is_idle = False
        self._has_stepped = False
        self._stepping = stepping
        self._after_step = after_step
        self._configure = configure
        self._evaluations: list[messages.Evaluate | messages.EvaluateIncoming] = []
        """The evaluations that the daemon has asked for."""
        checkpoint_bytes = MOMENTS * sum(vector.nbytes for vector in memory.incoming)
        budgeted_s = seconds_to_earn(checkpoint_bytes, CHECKPOINT_SHARE, write_limit)
        self._checkpoint_period_s = max(CHECKPOINT_PERIOD_S, budgeted_s)
        self._next_checkpoint = math.inf
        """When the next save is due. No periodic save is made before the first step."""
        self._steps = Stopwatch(clock, queued)
        self._stalls = Stopwatch(clock, queued)

    def run(self) -> None:
        """Runs until `Stop` or until the daemon is gone, then saves the inner checkpoint."""
        try:
            stepped = False
            while not self._server.is_stopping:
                if not stepped:
                    self._wait()
                with self._stalls.running():
                    self._between_steps()
                    if stepped:
                        self._server.send_step_snapshots()
                self._evaluate_if_asked()
                stepped = self._may_step()
                if stepped:
                    self._step()
        except EOFError:  # the daemon is gone
            pass
        with suppress(EOFError):
            if self._server.has_model:
                self._save()
            self._control.drain()

    def _wait(self) -> None:
        """Waits for a command, after telling the watchdog that the learner is alive."""
        self._report_idle()
        self._control.activity = Activity.WAITING
        self._control.beat()
        self._device.set_learning(False)
        with self._device.released(self._control.beat):
            self._control.wait(HEARTBEAT_S)

    def _may_step(self) -> bool:
        return self._is_free() and self._feed.has_batch

    def _is_free(self) -> bool:
        """Returns whether the learner has a model and the daemon allows it to step."""
        return self._server.has_model and not (self._server.is_blocked or self._server.is_stopping)

    def _report_idle(self) -> None:
        """Sends `Idle` once when a missing batch is all that prevents a step."""
        if not self._is_idle and self._is_free() and not self._may_step():
            self._is_idle = True
            self._control.post(messages.Idle())

    def _between_steps(self) -> None:
        """Serves the daemon's commands, and saves the inner checkpoint if that is due."""
        self._server.receive()
        for result in self._feed.take_results():
            self._control.post(result)
        self._server.answer()
        if self._may_step() and self._clock() >= self._next_checkpoint:
            self._control.post(messages.Saving(True))
            self._control.announce(Activity.SAVING)
            self._save()
            self._control.post(messages.Saving(False))

    def _handle(self, command: messages.TrainingCommand) -> None:
        match command:
            case messages.LearnerSettings():
                self._configure(command)
            case messages.Evaluate() | messages.EvaluateIncoming():
                if command not in self._evaluations:
                    self._evaluations.append(command)
            case messages.Learn():
                self._feed.receive(command)
                if command.is_last:
                    self._is_idle = False
            case messages.Advise() | messages.Linger():
                raise ChannelError("advice is for an attached script, not for a learner process")
            case _:
                assert_never(command)

    def _save(self) -> None:
        """Saves the inner checkpoint, reports any failure, and schedules the next save."""
        started = self._clock()
        try:
            self._trainer.save(self._checkpoint)
        except StoreError as error:
            self._control.post(messages.CheckpointFailed(str(error), is_disk_full(error)))
        spaced_s = (self._clock() - started) / CHECKPOINT_SHARE_MAX
        self._next_checkpoint = started + max(self._checkpoint_period_s, spaced_s)

    def _evaluate_if_asked(self) -> None:
        """Runs the requested evaluations. Their time does not count as a stall.

        An evaluation of the local model waits until all of its fragments are installed.
        """
        if self._server.is_stopping:
            return
        for command in list(self._evaluations):
            if isinstance(command, messages.Evaluate) and not self._server.has_model:
                continue
            self._evaluations.remove(command)
            self._control.activity = Activity.EVALUATING
            self._control.beat()
            started = self._clock()
            result: messages.Evaluated | messages.IncomingEvaluated | None
            if isinstance(command, messages.Evaluate):
                result = self._evaluate_local()
            else:
                result = self._evaluate_incoming(command)
            if result is not None:
                self._control.post(replace(result, seconds=self._clock() - started))

    def _evaluate_local(self) -> messages.Evaluated | None:
        score = self._evaluator.evaluate()
        if score is None:
            return None
        return messages.Evaluated(
            loss=score.nats_per_byte,
            step=self._trainer.num_steps,
            seconds=0.0,
            predictions=self._evaluator.predictions(),
            loss_per_token=score.nats_per_token,
            accuracy=score.accuracy,
            num_examples=score.num_examples,
        )

    def _evaluate_incoming(self, command: messages.EvaluateIncoming) -> messages.IncomingEvaluated:
        """Evaluates the weights in `incoming` by swapping them in, which needs no second model."""
        digest = self._server.incoming_digest()
        self._server.swap_with_incoming()
        reply = reply_to(command, self._evaluator, digest)
        self._server.swap_with_incoming()
        self._control.counts = (0, 0)
        return reply

    def _step(self) -> None:
        if not self._has_stepped:  # the first period begins with the first step
            self._next_checkpoint = self._clock() + self._checkpoint_period_s
        self._control.announce(self._stepping if self._has_stepped else Activity.FIRST_STEP)
        self._is_idle = False
        self._has_stepped = True
        self._device.set_learning(True)
        with self._steps.running():
            self._device.offer(self._control.beat)
            result = self._trainer.step()
        self._server.tokens_trained += result.tokens
        step_s, step_queued_s = self._steps.take()
        stall_s, stall_queued_s = self._stalls.take()
        self._control.post(
            messages.StepsDone(
                step=self._trainer.num_steps,
                steps=result.steps,
                tokens=result.tokens,
                step_s=step_s,
                stall_s=stall_s,
                loss=result.loss,
                step_queued_s=step_queued_s,
                stall_queued_s=stall_queued_s,
                learning_rate=self._trainer.learning_rate,
                blocks=packed(result.blocks),
                processed_tokens=result.processed_tokens,
                gradient_norm=result.gradient_norm,
            )
        )
        self._after_step()


class Stopwatch:
    """Sums elapsed time, and the part in which this thread was runnable but had no core."""

    def __init__(self, clock: Clock, queued: Clock) -> None:
        self._clock = clock
        self._queued = queued
        self._spent_s = 0.0
        self._queued_s = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Adds the duration of the block to the sums."""
        started = self._clock()
        queued_before = self._queued()
        try:
            yield
        finally:
            self._spent_s = self._spent_s + self._clock() - started
            self._queued_s = self._queued_s + self._queued() - queued_before

    def take(self) -> tuple[float, float]:
        """Returns both sums in seconds and resets them."""
        sums = self._spent_s, self._queued_s
        self._spent_s = 0.0
        self._queued_s = 0.0
        return sums


def queued_clock() -> Clock:
    """Returns a clock of the time that the calling thread has waited for a core.

    Only Linux reports that time. Elsewhere, the clock always reads 0.
    """
    try:
        fd = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return lambda: 0.0

    def queued_s() -> float:
        fields = os.pread(fd, 64, 0).split()
        queued_ns = int(fields[1])
        return queued_ns / 1e9

    return queued_s
