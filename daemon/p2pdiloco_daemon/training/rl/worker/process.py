"""The rollout process, which generates with the daemon's current policy.

The policy's weights arrive in shared memory. The engine generates with them in batches, a few
tokens per step. It is either the built-in one or vLLM, and the last part of this file chooses and
builds it. `Answers` feeds it the API's requests. In an RL run, `Turns` also feeds it the model's
turns in the run's tasks, and checks the episodes of peers.

The process handles commands between engine steps, and blocks on them when idle. It exits on `Stop`,
or when the control socket closes. `worker` starts it with the arguments `CONTROL_FD MEMORY_FD`, and
sends `Start` first.
"""

import atexit
import gc
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar, assert_never, get_args

import torch

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.models.hardware.accelerators import (
    activate,
    avoid_fp16,
    float_type,
    free_unused_memory,
    is_out_of_memory,
    limit_memory,
)
from p2pdiloco.models.memory.fit import USABLE_SHARE, Precision, Preferences, stored_precision
from p2pdiloco.models.probes import overflows_fp16
from p2pdiloco.optim.fragments import Fragment, fragments_of
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.engines import explain_fallback, open_engine
from p2pdiloco.rollout.pace import REPORT_SMOOTHING
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco.tasks.rl.rules import rl_of, rulebook_of, task_key
from p2pdiloco_daemon.system.libraries import KERNELS_NAME, keep_kernels_in, quiet_libraries
from p2pdiloco_daemon.system.processes.channel import ChannelError, MessageReader, pack
from p2pdiloco_daemon.system.processes.death import OUT_OF_MEMORY_CODE
from p2pdiloco_daemon.system.processes.priority import work_in_background
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.system.processes.stacks import enable_stack_dumps
from p2pdiloco_daemon.training.learner.child.heartbeat import beat_after_layers, heartbeats
from p2pdiloco_daemon.training.learner.fitting import KERNEL_BYTES, measure_device
from p2pdiloco_daemon.training.memory.worker_needs import plan_worker
from p2pdiloco_daemon.training.rl.user_code.task import OwnTask, code_of
from p2pdiloco_daemon.training.rl.worker.answers import Answers, context_length
from p2pdiloco_daemon.training.rl.worker.detokenizer import Detokenizer, detokenizer_of
from p2pdiloco_daemon.training.rl.worker.messages import (
    Cancel,
    Check,
    Command,
    EngineLoad,
    Installed,
    InstallWeights,
    Message,
    Noted,
    Play,
    Ready,
    RequestRefused,
    Speeds,
    Start,
    Stop,
    Submit,
    column_bytes,
)
from p2pdiloco_daemon.training.rl.worker.transcripts import Transcriber
from p2pdiloco_daemon.training.rl.worker.turns import Turns
from p2pdiloco_daemon.training.rl.worker.vllm.engine import VllmEngine
from p2pdiloco_daemon.training.rl.worker.vllm.probe import require_verifiable
from p2pdiloco_daemon.training.rl.worker.vllm.server import VllmFailed
from p2pdiloco_daemon.training.rollout_backends import TORCH, VLLM, vllm_program, why_not_vllm

LOAD_PERIOD_S = 0.2
"""The shortest time between two load reports while the engine is busy."""
SPEEDS_PERIOD_S = 1.0
"""The shortest time between two reports of the engine's speeds after steps."""
IDLE_S = 1.0
"""An idle worker checks this often whether its backend has work. A backend reports the death of its
server as work."""
RECALIBRATION_S = 60.0
"""The shortest time between two calibrations, each of which takes a few seconds."""
NO_VERSION = -1
"""The policy version before the first weights."""

Clock = Callable[[], float]
T = TypeVar("T")


class WorkerSocket:
    """The process's end of the socket. Sends block, which is safe as the daemon always reads."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._reader: MessageReader[Command] = MessageReader(get_args(Command))

    def commands(self, *, wait: bool) -> list[Command]:
        """Returns the received commands. Raises EOFError once the daemon is gone."""
        if not select.select([self._socket], [], [], IDLE_S if wait else 0)[0]:
            return []
        return self._reader.receive(self._socket)

    def post(self, message: Message) -> None:
        try:
            self._socket.sendall(pack(message))
        except ConnectionError as error:
            raise EOFError from error

    def beat(self) -> None:
        """Tells the daemon's watchdog that the process makes progress, by a note without a text."""
        self.post(Noted(""))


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


class RolloutProcess:
    """The worker's main loop, which alternates between commands and engine steps."""

    def __init__(
        self,
        control: WorkerSocket,
        memory: SharedTensors,
        fragments: Sequence[Fragment],
        engine: Backend,
        detokenizer: Detokenizer,
        length_max: int,
        turns: Turns | None = None,
        clock: Clock = time.perf_counter,
    ) -> None:
        """Assembles the loop. `length_max` is the training length. Only RL runs have `turns`."""
        self._length_max = length_max
        self._control = control
        self._memory = memory
        self._fragments = fragments
        self._engine = engine
        self._turns = turns
        self._clock = clock
        self._answers = Answers(
            engine, detokenizer, control.post, length_max, has_turns=turns is not None
        )
        self._num_tokens = 0
        self._busy_s = 0.0
        self._wall_ratio = WallClockRatio()
        self._load_at = clock()
        self._speeds_at = self._load_at
        self._last_load: EngineLoad | None = None
        self._calibrated_at = self._load_at
        self._has_generated = False
        """Whether the engine has had a request since the last install."""
        self._are_speeds_stale = False
        """Whether a whole step of an RL run has passed since the speeds were last measured."""
        self._stopping = False

    def run(self) -> None:
        """Runs until `Stop`, or until the daemon is gone."""
        try:
            while not self._stopping:
                self.turn()
        except EOFError:
            pass
        finally:
            self._answers.close()

    def turn(self) -> None:
        """Runs one iteration of the main loop, which is unrelated to a turn of a trajectory.

        It handles commands, waiting for one if idle, and then runs one step and one check.
        """
        self._report_load()
        has_checks = self._turns is not None and self._turns.has_checks
        is_idle = not (self._engine.has_work or has_checks)
        commands = self._control.commands(wait=is_idle)
        for command in commands:
            self._handle(command)
        if is_idle and not commands:
            self._recalibrate_if_due()
        if self._engine.has_work:
            self._step()
        if self._turns is not None and self._turns.has_checks:
            self._with_room(self._turns.check_next)

    def _with_room(self, work: Callable[[], T]) -> T:
        """Runs `work`, and repeats it with a smaller engine whenever memory runs out."""
        while True:
            try:
                return work()
            except (MemoryError, RuntimeError) as error:
                if not is_out_of_memory(error):
                    raise
            self._engine.shrink()
            self._control.post(Noted("the rollout worker ran out of memory, and now uses less"))

    def _handle(self, command: Command) -> None:
        match command:
            case Submit():
                self._submit(command)
            case Play() | Check() if self._turns is not None:
                self._turns.submit(command)
            case Play() | Check():
                reason = "the run learns from text; it has no trajectories"
                self._control.post(RequestRefused(command.id, reason, is_busy=False))
            case Cancel():
                if str(command.id) in self._answers:
                    self._answers.end(str(command.id))
                elif self._turns is not None:
                    self._turns.cancel(command.id)
            case InstallWeights():
                self._install(command)
            case Stop():
                self._stopping = True
            case Start():
                raise ChannelError("a worker is started once, got Start again")
            case _:
                assert_never(command)

    def _submit(self, command: Submit) -> None:
        if self._engine.version == NO_VERSION:
            reason = "the worker has no weights yet; ask again in some seconds"
            self._control.post(RequestRefused(command.id, reason, is_busy=True))
            return
        self._answers.submit(command)

    def _install(self, command: InstallWeights) -> None:
        """Copies the policy from shared memory into the engine, and answers with `Installed`."""
        started = self._clock()
        weights = {
            slot.name: torch.from_numpy(vector[slot.span]).view(slot.shape)
            for fragment, vector in zip(self._fragments, self._memory.incoming, strict=True)
            for slot in fragment.slots
        }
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
        if self._clock() >= self._speeds_at + SPEEDS_PERIOD_S:
            self._report_speeds()

    def _report_load(self) -> None:
        """Sends a changed load every `LOAD_PERIOD_S`, and before going idle."""
        now = self._clock()
        engine = self._engine
        if now < self._load_at and engine.has_work:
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
        self._load_at = now + LOAD_PERIOD_S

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
                batches=column_bytes("i", [batch for batch, _seconds in pace]),
                token_s=column_bytes("f", [seconds * factor for _batch, seconds in pace]),
            )
        )
        self._speeds_at = self._clock()


def main(control_fd: int, memory_fd: int) -> None:
    """Runs one worker; returns when it was told to leave or the daemon is gone."""
    # The daemon decides when its worker stops.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for fd in (control_fd, memory_fd):
        os.set_inheritable(fd, False)
    control = WorkerSocket(socket.socket(fileno=control_fd))
    try:
        process = _build(_receive_start(control), control, memory_fd)
    except EOFError:
        return
    work_in_background()
    process.run()


def _receive_start(control: WorkerSocket) -> Start:
    while not (commands := control.commands(wait=True)):
        pass
    match commands:
        case [Start() as start]:
            return start
    raise ChannelError(f"expected Start and nothing else, got {commands!r:.80}")


def _build(start: Start, control: WorkerSocket, memory_fd: int) -> RolloutProcess:
    """Loads the model, assembles the process, and reports `Ready`."""
    quiet_libraries()
    torch.set_num_threads(start.threads)
    files = RunFiles.in_directory(Path(start.directory))
    task = open_task(RunSpec.model_validate_json(start.spec), files)
    spec = task.spec
    fragments = fragments_of(spec)
    # `is_exact` only forbids TF32 here. It applies whether or not the run's verification is exact.
    activate(start.device, is_exact=True)
    with heartbeats(control.beat):
        engine = _backend(start, task, control)
    beat_after_layers(engine.model, control.beat)
    memory = SharedTensors(memory_fd, [fragment.size for fragment in fragments])
    detokenizer = detokenizer_of(task, engine.model.generation_config)
    turns = None
    if spec.rl is not None:
        own = _own_task(spec, files, control) if spec.code_digest else None
        transcriber = Transcriber(control.post, detokenizer.decode, time.perf_counter)
        rules_of = partial(rulebook_of, spec, task_key(spec, start.run_id), task=own)
        turns = Turns(engine, rules_of, transcriber.post)
    dtype = str(engine.dtype).removeprefix("torch.")
    by = "by vLLM " if isinstance(engine, VllmEngine) else ""
    plan = f"{by}in {dtype}, with a cache of {engine.cache_tokens:,} tokens"
    if isinstance(engine, Engine) and start.device == "cpu":
        plan += f"; {engine.prepack(time.thread_time)}"
    if explanation := explain_fallback(engine):
        plan += f"; {explanation}"
    length_max = spec.data.sequence_length
    context = context_length(engine, length_max, has_turns=turns is not None)
    control.post(Ready(start.device, detokenizer.chats, plan, context))
    return RolloutProcess(control, memory, fragments, engine, detokenizer, length_max, turns)


def _own_task(spec: RunSpec, files: RunFiles, control: WorkerSocket) -> OwnTask:
    """Opens the owner's task. A node starts its worker only after its member has consented to the
    code."""
    return OwnTask(
        rl_of(spec),
        code_of(spec, files),
        tell=lambda text: control.post(Noted(text)),
        on_call=control.beat,
    )


def _backend(start: Start, task: Task, control: WorkerSocket) -> Backend:
    """Starts vLLM if that was chosen and works here, and otherwise the built-in engine."""
    spec = task.spec
    wanted = Preferences.model_validate_json(start.preferences)
    keep_kernels_in(Path(start.directory))
    if start.backend == VLLM:
        try:
            return _vllm_backend(start, task, wanted, control)
        except (UserError, OSError, KeyError) as error:
            why = f"its answer lacks {error}" if isinstance(error, KeyError) else str(error)
            control.post(Noted(f"rollouts use the built-in engine instead of vLLM: {why}"))
        gc.collect()  # the model of the failed attempt
        torch.cuda.empty_cache()
    precision, limits = _plan(start, spec, wanted, TORCH)
    policy = task.policy(precision, start.device)
    if wanted.precision != "fp16" and overflows_fp16(policy, precision):
        control.post(Noted("the model overflows fp16, so the rollout worker does without it"))
        del policy
        free_unused_memory(start.device)
        avoid_fp16()
        precision, limits = _plan(start, spec, wanted, TORCH)
        policy = task.policy(precision, start.device)
    return open_engine(
        policy,
        limits,
        time.process_time if start.device == "cpu" else time.perf_counter,
        drafter=SuffixDrafter(),
        version=NO_VERSION,
        is_exact=spec.rolls_out_exactly,
        # New weights make running requests compute their caches again, except with an adapter
        # outside RL. That may change faster than a CPU prefills, and no answer would then end.
        recomputes=spec.rl is not None or spec.adapter is None,
    )


def _vllm_backend(start: Start, task: Task, wanted: Preferences, control: WorkerSocket) -> Backend:
    """Starts and tests vLLM.

    Only an RL run needs the worker's own model, to recompute the tokens of peers. In other runs,
    that model stays mapped from its file.
    """
    spec = task.spec
    if reason := why_not_vllm(spec, wanted.precision):
        raise VllmFailed(reason)
    precision, limits = _plan(start, spec, wanted, VLLM)
    if precision == "float32" and start.device != "cpu":
        raise VllmFailed("on a GPU, vLLM computes adapters only in 16 bits")
    control.post(Noted("the rollout worker is starting vLLM, which can take some minutes"))
    engine = VllmEngine(
        task.policy(precision, start.device) if spec.rl else task.model(stored_precision(spec)),
        limits,
        time.perf_counter,
        program=vllm_program(),
        directory=Path(start.directory).resolve() / KERNELS_NAME / "vllm-server",
        length_max=spec.data.sequence_length,
        dtype=float_type(precision),
        device=torch.device(start.device),
    )
    with ExitStack() as on_failure:
        on_failure.callback(engine.close)
        require_verifiable(engine, spec.data.sequence_length)
        on_failure.pop_all()
    atexit.register(engine.close)
    engine.version = NO_VERSION  # The engine still has the test's random adapter.
    return engine


def _plan(
    start: Start, spec: RunSpec, wanted: Preferences, backend: str
) -> tuple[Precision, Limits]:
    """Plans the worker's precision and cache, and limits this process to the planned memory."""
    device = measure_device(spec, start.device, start.threads)
    if device.traits.shares_host_memory:
        device = replace(device, free_bytes=min(device.free_bytes, start.budget_bytes))
    plan = plan_worker(spec, device, wanted, backend, start.rows_max)
    # The limit lies above the plan, to allow for the allocator's waste and the device's buffers.
    limit_memory(start.device, int(plan.total_bytes / USABLE_SHARE) + KERNEL_BYTES)
    return plan.precision, Limits(
        cache_bytes=plan.cache_bytes,
        num_rows_max=start.rows_max,
        num_waiting_max=start.waiting_max,
        prepacked_bytes=plan.prepacked_bytes,
    )


if __name__ == "__main__":
    enable_stack_dumps()
    try:
        main(int(sys.argv[1]), int(sys.argv[2]))
    except (P2PDilocoError, MemoryError, RuntimeError) as error:
        if is_out_of_memory(error):  # The errors of vLLM's server arrive only as text.
            os.write(2, f"{error}\n".encode(errors="replace"))
            sys.exit(OUT_OF_MEMORY_CODE)
        if not isinstance(error, P2PDilocoError):
            raise
        sys.exit(str(error))
