"""The learner process: it takes inner steps, and handles the daemon's commands between them.

Between steps it installs received fragments, then takes requested snapshots. It waits only while it
is paused, lacks a fragment, or has no episodes in an rl run. It exits on `Stop` or when the control
socket closes. Its arguments are CONTROL_FD MEMORY_FD, and its first message is `Start`.
"""

import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import assert_never

import torch

from p2pdiloco.errors import P2PDilocoError, StoreError
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.fit import Fit
from p2pdiloco.models.presets import num_parameters
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.mixing import Continuation
from p2pdiloco.protocol.ledger import kept_counters
from p2pdiloco.run_files import RunFiles
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Score, Task
from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco.tasks.rl.loop import RlLoop
from p2pdiloco.tasks.rl.shares import Shares
from p2pdiloco_daemon.children.background import work_in_background
from p2pdiloco_daemon.children.channel import ChannelError
from p2pdiloco_daemon.children.shared_memory import SharedTensors
from p2pdiloco_daemon.learner import messages
from p2pdiloco_daemon.learner.control import Control
from p2pdiloco_daemon.learner.fitting import choose_fit
from p2pdiloco_daemon.learner.interface import Evaluator, Trainer
from p2pdiloco_daemon.learner.messages import Start, TakeSnapshot
from p2pdiloco_daemon.learner.stopwatch import Clock, Stopwatch, queued_clock
from p2pdiloco_daemon.libraries import quiet_libraries

CHECKPOINT_NAME = "inner.safetensors"
"""In the node's directory: Adam's moments, cursor and step count, not the weights."""

CHECKPOINT_PERIOD_S = 60.0
"""A crash loses this much of Adam's history. A write takes tens of ms for 10 M parameters."""

CHECKPOINT_SHARE_MAX = 0.02
"""The fraction of time that checkpoints may take, so a large model is saved less often."""

EVALUATION_AGE_S = 120.0
"""Where steps are slow, an evaluation is due after this long, however few there were."""

EVALUATION_SHARE_MAX = 0.05
"""The fraction of time that scheduled evaluations may take, whatever their interval."""

EXPECTED_INSTALL_S = 2.0
"""The longest wait for an announced install, which is a copy within this machine."""


class LearnerProcess:
    """The main loop and what it remembers: versions, snapshots asked for, pause."""

    def __init__(
        self,
        control: Control,
        memory: SharedTensors,
        trainer: Trainer,
        evaluator: Evaluator,
        checkpoint: Path,
        eval_every_steps: int,
        clock: Clock = time.perf_counter,
        queued: Clock = lambda: 0.0,
        shares: Shares | None = None,
        after_step: Callable[[], None] = lambda: None,
        evaluates_first: bool = False,
    ) -> None:
        self._control = control
        self._memory = memory
        self._trainer = trainer
        self._evaluator = evaluator
        self._checkpoint = checkpoint
        self._eval_every_steps = eval_every_steps
        self._paused = False
        self._clock = clock
        self._shares = shares
        """What the trainer learns from, in an rl run."""
        self._share_pieces = bytearray()
        self._is_idle = False
        num_fragments = len(memory.incoming)
        self._versions: list[int | None] = [None] * num_fragments
        self._serials = [0] * num_fragments
        self._arrivals: dict[int, messages.Install] = {}
        self._expected: set[int] = set()
        self._is_eager = False
        self._endings: dict[int, messages.EndRound] = {}
        self._held: set[int] = set()
        """Fragments for which training blocks between the snapshot and the next install."""
        self._requests: dict[int, TakeSnapshot] = {}
        self._unreleased: set[int] = set()
        self._after_step = after_step
        self._evaluation_wanted = evaluates_first
        self._evaluated_at = clock()
        self._evaluated_step = trainer.num_steps
        self._next_evaluation = clock()
        self._next_checkpoint = clock() + CHECKPOINT_PERIOD_S
        self._steps = Stopwatch(clock, queued)
        self._stalls = Stopwatch(clock, queued)
        self._stopping = False

    def run(self) -> None:
        """Runs until `Stop` or until the daemon is gone, then saves the inner checkpoint."""
        try:
            stepped = False
            while not self._stopping:
                if not stepped:
                    self._report_idle()
                    self._control.wait()
                with self._stalls.running():
                    self._between_steps()
                    if stepped and self._is_eager:
                        self._send_all_snapshots()
                self._evaluate_if_due()
                if stepped := self._may_step():
                    self._step()
        except EOFError:
            pass
        with suppress(EOFError):
            if self._has_model():
                self._save()
            self._control.drain()

    def _has_model(self) -> bool:
        return None not in self._versions

    def _may_step(self) -> bool:
        return self._is_free() and (self._shares is None or self._shares.has_part)

    def _is_free(self) -> bool:
        return self._has_model() and not (self._paused or self._held or self._stopping)

    def _report_idle(self) -> None:
        if not self._is_idle and self._is_free() and not self._may_step():
            self._is_idle = True
            self._control.post(messages.Idle())

    def _between_steps(self) -> None:
        self._receive()
        self._await_expected()
        self._report_shares()
        self._end_rounds()
        self._answer_snapshots()
        if self._may_step() and self._clock() >= self._next_checkpoint:
            self._control.post(messages.Saving(True))
            self._save()
            self._control.post(messages.Saving(False))

    def _receive(self) -> None:
        for command in self._control.commands():
            self._handle(command)
        self._install_arrivals()

    def _await_expected(self) -> None:
        if self._expected:
            deadline = self._clock() + EXPECTED_INSTALL_S
            while self._expected and not self._stopping and (now := self._clock()) < deadline:
                self._control.wait(deadline - now)
                self._receive()
            self._expected.clear()

    def _handle(self, command: messages.Command) -> None:  # noqa: C901 (one case for each command)
        match command:
            case messages.Install():
                self._arrivals[command.fragment] = command
                self._endings.pop(command.fragment, None)
                self._expected.discard(command.fragment)
            case messages.ExpectInstall():
                self._expected.add(command.fragment)
            case messages.SetEager():
                self._is_eager = command.eager
            case messages.SetProgress():
                self._trainer.follow(command.step)
            case messages.SetPeaks():
                self._trainer.set_peaks(command.learning_rate, command.muon_learning_rate)
            case messages.EndRound():
                self._endings[command.fragment] = command
            case messages.Blend():
                self._blend(command)
            case TakeSnapshot():
                if superseded := self._requests.get(command.fragment):
                    self._refuse(superseded, "a newer request for the same fragment came")
                self._requests[command.fragment] = command
            case messages.ReleaseSnapshot():
                self._unreleased.discard(command.fragment)
            case messages.SetPaused():
                self._paused = command.paused
            case messages.Evaluate():
                self._evaluation_wanted = True
            case messages.Learn():
                self._receive_share(command)
            case messages.Stop():
                self._stopping = True
            case Start():
                raise ChannelError("a learner is started once, got Start again")
            case _:
                assert_never(command)

    def _install_arrivals(self) -> None:
        for p, arrival in sorted(self._arrivals.items()):
            steps, tokens = self._trainer.steps[p], self._trainer.tokens[p]
            in_flight = steps - arrival.offered_steps, tokens - arrival.offered_tokens
            kept = kept_counters(arrival.keep, *in_flight)
            if arrival.keep:
                self._trainer.rebase_fragment(p, self._memory.incoming[p], arrival.keep, *kept)
            else:
                self._trainer.overwrite_fragment(p, self._memory.incoming[p])
            self._versions[p], self._serials[p] = arrival.version, arrival.serial
            self._held.discard(p)
            self._control.post(messages.Installed(p, arrival.version, steps, tokens, *kept))
            if self._shares:
                self._shares.set_version(arrival.version)
        self._arrivals.clear()

    def _receive_share(self, command: messages.Learn) -> None:
        if self._shares is None:
            raise ChannelError("a share of a step, in a run that learns from text")
        self._share_pieces += command.piece
        if command.is_last:
            episodes = map(unpack, messages.episodes_in(bytes(self._share_pieces)))
            self._share_pieces.clear()
            self._shares.add(command.step, episodes)
            self._is_idle = False

    def _report_shares(self) -> None:
        for result in self._shares.take_ended() if self._shares else ():
            self._control.post(messages.ShareProcessed(**asdict(result)))

    def _blend(self, request: messages.Blend) -> None:
        p = request.fragment
        done = self._versions[p] == request.version and p not in self._arrivals
        if done:
            self._trainer.add_to_fragment(p, self._memory.incoming[p])
        self._control.post(messages.Blended(p, done))

    def _end_rounds(self) -> None:
        for p, ending in sorted(self._endings.items()):
            if not self._trainer.steps[p] or p in self._unreleased:
                continue
            del self._endings[p]
            steps, tokens = self._trainer.steps[p], self._trainer.tokens[p]
            local = self._memory.outgoing[p]
            self._trainer.read_fragment(p, local)
            start = Continuation(self._memory.incoming[p], ending.share).start(local)
            self._trainer.overwrite_fragment(p, start)
            self._unreleased.add(p)
            self._versions[p], self._serials[p] = ending.version, ending.serial
            self._control.post(messages.RoundEnded(p, ending.version, steps, tokens))

    def _answer_snapshots(self) -> None:
        for p, request in sorted(self._requests.items()):
            version = self._versions[p]
            if (
                version is None
                or self._serials[p] < request.serial
                or version < request.base_version
            ):
                continue
            if version > request.base_version:
                del self._requests[p]
                self._refuse(
                    request, f"the learner has version {version}, not {request.base_version}"
                )
            elif (self._trainer.steps[p] or self._paused) and p not in self._unreleased:
                del self._requests[p]
                if self._trainer.tokens[p]:
                    self._send_snapshot(request)
                else:
                    self._refuse(request, "the learner had nothing to learn from")

    def _send_all_snapshots(self) -> None:
        for p, version in enumerate(self._versions):
            if version is not None and self._trainer.tokens[p] and p not in self._unreleased:
                self._send_snapshot(
                    TakeSnapshot(messages.UNREQUESTED, p, version, self._serials[p])
                )

    def _send_snapshot(self, request: TakeSnapshot) -> None:
        p = request.fragment
        self._trainer.read_fragment(p, self._memory.outgoing[p])
        self._unreleased.add(p)
        if request.hold:
            self._held.add(p)
        self._control.post(
            messages.SnapshotTaken(
                request_id=request.request_id,
                fragment=p,
                base_version=request.base_version,
                serial=self._serials[p],
                steps=self._trainer.steps[p],
                tokens=self._trainer.tokens[p],
            )
        )

    def _refuse(self, request: TakeSnapshot, reason: str) -> None:
        self._control.post(messages.SnapshotRefused(request.request_id, request.fragment, reason))

    def _save(self) -> None:
        started = self._clock()
        try:
            self._trainer.save(self._checkpoint)
        except StoreError as error:
            self._control.post(messages.CheckpointFailed(str(error)))
        period_s = max(CHECKPOINT_PERIOD_S, (self._clock() - started) / CHECKPOINT_SHARE_MAX)
        self._next_checkpoint = started + period_s

    def _evaluate_if_due(self) -> None:
        """Evaluates where asked or due; not counted as stall."""
        is_ready = self._has_model() and not self._stopping
        if is_ready and (self._evaluation_wanted or self._evaluation_due()):
            self._evaluate()

    def _evaluation_due(self) -> bool:
        now, steps = self._clock(), self._trainer.num_steps - self._evaluated_step
        is_stale = steps >= self._eval_every_steps or now >= self._evaluated_at + EVALUATION_AGE_S
        return self._may_step() and is_stale and now >= self._next_evaluation

    def _evaluate(self) -> None:
        started = self._clock()
        score, predictions = self._evaluator.score(), self._evaluator.predictions()
        ended = self._clock()
        if not self._evaluation_wanted:  # the one at the start does not put off the next
            self._next_evaluation = ended + (ended - started) * (1 / EVALUATION_SHARE_MAX - 1)
        self._evaluation_wanted = False
        self._evaluated_step, self._evaluated_at = self._trainer.num_steps, ended
        if score is not None:
            step, seconds = self._trainer.num_steps, ended - started
            self._control.post(
                messages.Evaluated(
                    score.nats_per_byte, step, seconds, predictions, score.nats_per_token
                )
            )

    def _step(self) -> None:
        self._is_idle = False
        with self._steps.running():
            result = self._trainer.step()
        step_s, step_queued_s = self._steps.take()
        stall_s, stall_queued_s = self._stalls.take()
        self._control.post(
            messages.StepsDone(
                step=self._trainer.num_steps,
                steps=1,
                tokens=result.tokens,
                step_s=step_s,
                stall_s=stall_s,
                loss=result.loss,
                step_queued_s=step_queued_s,
                stall_queued_s=stall_queued_s,
                learning_rate=self._trainer.learning_rate,
            )
        )
        self._after_step()


@dataclass
class _TaskEvaluator:
    """Evaluates the local model with the run's task."""

    _task: Task
    _model: torch.nn.Module

    def score(self) -> Score | None:
        return self._task.score(self._model)

    def predictions(self) -> bytes:
        return self._task.predictions(self._model) if self._task.spec.sync.gossips else b""


@dataclass
class _ChangeReporter:
    """Tells the daemon how the trainer fits the machine and which shard it reads."""

    _control: Control
    _task: Task
    _trainer: LocalModel
    _why_fit: str
    _fit: Fit | None = None
    _shard: int | None = None

    def report(self) -> None:
        fit, shard = self._trainer.fit, self._task.shard
        if fit and fit != self._fit:
            reason = "a step ran out of memory" if self._fit else self._why_fit
            self._control.post(messages.Fitted(**asdict(fit), reason=reason))
        if shard is not None and shard != self._shard:
            self._control.post(messages.ShardOpened(shard))
        self._fit, self._shard = fit, shard


def main(control_fd: int, memory_fd: int) -> None:
    """Runs one learner; returns when it was told to leave or the daemon is gone."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for fd in (control_fd, memory_fd):
        os.set_inheritable(fd, False)
    control = Control(socket.socket(fileno=control_fd))
    try:
        process = _build(receive_start(control), control, memory_fd)
    except EOFError:
        return
    work_in_background()  # not before: importing torch is what everybody waits for
    process.run()


def receive_start(control: Control) -> Start:
    """The first message; the daemon sends nothing more before `Ready`."""
    while True:
        control.wait()
        match control.commands():
            case []:
                continue
            case [Start() as start]:
                return start
            case others:
                raise ChannelError(f"expected Start and nothing else, got {others!r:.80}")


def _build(start: Start, control: Control, memory_fd: int) -> LearnerProcess:
    quiet_libraries()
    torch.set_num_threads(start.threads)
    spec = RunSpec.model_validate_json(start.spec)
    memory = SharedTensors(memory_fd, [fragment.size for fragment in fragments_of(spec)])
    task = open_task(spec, RunFiles.in_directory(Path(start.directory)))
    fit, why_fit = choose_fit(spec, start)
    model = task.model(fit.precision, start.device)
    trainer = task.trainer(model, start.node_key, start.device, fit)
    checkpoint = Path(start.directory) / CHECKPOINT_NAME
    if checkpoint.exists():
        try:
            trainer.load(checkpoint)
        except StoreError as error:
            control.post(messages.CheckpointFailed(str(error)))
    control.post(messages.Ready(num_parameters(model), start.device, trainer.num_steps))
    changes = _ChangeReporter(control, task, trainer, why_fit)
    changes.report()
    return LearnerProcess(
        control,
        memory,
        trainer,
        _TaskEvaluator(task, model),
        checkpoint,
        start.eval_every_steps,
        queued=queued_clock(),
        shares=trainer.shares if isinstance(trainer, RlLoop) else None,
        after_step=changes.report,
        evaluates_first=True,
    )


if __name__ == "__main__":
    try:
        main(int(sys.argv[1]), int(sys.argv[2]))
    except P2PDilocoError as error:
        sys.exit(str(error))
