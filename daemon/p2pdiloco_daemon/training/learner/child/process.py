"""The entry point of the learner process, which builds the trainer and runs `learner.child.loop`.

Its arguments are CONTROL_FD MEMORY_FD THREADS_FD, and the first message that it receives is
`Start`. It exits on `Stop`, or when the control socket closes. The daemon starts the node's rollout
worker as a thread of this process, through the last descriptor.

The process chooses its fit, builds the model and the trainer, and reports `Ready`. With several
devices it forks one rank for each further device, and only rank 0 talks to the daemon. Special exit
codes tell the daemon of an fp16 overflow or a lack of memory, so that the next learner avoids it.
"""

import math
import os
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import astuple, dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

from p2pdiloco.errors import (
    NotFiniteError,
    P2PDilocoError,
    StoreError,
    TooLittleMemoryError,
    one_line,
)
from p2pdiloco.learn.compiled import CompiledLayers
from p2pdiloco.learn.inner_loop import FittedLoop, InnerLoop
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.models.hardware.accelerators import activate, is_out_of_memory
from p2pdiloco.models.loader import counting_tensors
from p2pdiloco.models.memory.fit import RL_UNCHECKPOINTED_TOKENS_MAX, Preferences
from p2pdiloco.models.presets import num_parameters
from p2pdiloco.models.probes import overflows_fp16
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.storage.layout import INNER_CHECKPOINT_FILE
from p2pdiloco_daemon.system.kernel import work_in_background
from p2pdiloco_daemon.system.libraries import keep_kernels_in, quiet_libraries, unmap_large_blocks
from p2pdiloco_daemon.system.processes.channel import ChannelError
from p2pdiloco_daemon.system.processes.child_thread import serve_in_thread
from p2pdiloco_daemon.system.processes.diagnostics import OUT_OF_MEMORY_CODE, enable_stack_dumps
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors, open_memory_file
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.change_reporter import ChangeReporter
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket
from p2pdiloco_daemon.training.learner.child.episode_feed import feed_of
from p2pdiloco_daemon.training.learner.child.group import Group, build_trainer, join_group
from p2pdiloco_daemon.training.learner.child.heartbeat import (
    beat_after_layers,
    call_after_layers,
    heartbeats,
)
from p2pdiloco_daemon.training.learner.child.interface import (
    EmptyFeed,
    Evaluator,
    Trainer,
    configure,
)
from p2pdiloco_daemon.training.learner.child.loop import LearnerProcess, queued_clock
from p2pdiloco_daemon.training.learner.child.preloaded import Preloaded
from p2pdiloco_daemon.training.learner.child.shared_model import SharedModel
from p2pdiloco_daemon.training.learner.child.task_evaluator import (
    TaskEvaluator,
    keep_example_results,
    restore_example_results,
)
from p2pdiloco_daemon.training.learner.fitting import Choice, choose_fit
from p2pdiloco_daemon.training.learner.messages import Start
from p2pdiloco_daemon.training.learner.rank_processes import OVERFLOW_CODE, running_ranks


@dataclass(frozen=True, slots=True)
class _Rank:
    """The task and trainer that one process has built for its device."""

    spec: RunSpec
    task: Task
    trainer: LocalModel
    why_fit: str
    shared: SharedModel | None
    """None unless the node's rollout worker generates on this rank's base."""
    checkpoint_problem: str | None
    """Why the inner checkpoint could not be loaded, if that failed."""
    compiled: CompiledLayers | None
    overhead_s: float = math.inf
    """The fixed cost of an update. It is infinite with several ranks, because they have divided the
    batch already."""


class _Descriptors(NamedTuple):
    memory: int
    threads: int


def run_process(fds: Sequence[int], preloaded: Preloaded | None = None) -> None:
    """Runs `main`, and turns its errors into the exit codes that the daemon knows."""
    control_fd, memory_fd, threads_fd = fds
    enable_stack_dumps()
    try:
        main(control_fd, memory_fd, threads_fd, preloaded)
    except NotFiniteError as error:
        os.write(2, f"{error}\n".encode())
        os._exit(OVERFLOW_CODE)
    except (P2PDilocoError, MemoryError) as error:
        # A lack of memory has its own exit code, which makes the next learner smaller, down to 4
        # bits.
        if not lacks_memory(error):
            sys.exit(str(error))
        os.write(2, f"{error}\n".encode(errors="replace"))
        # A normal exit unloads torch, and the daemon would not wait that long.
        os._exit(OUT_OF_MEMORY_CODE)


def main(
    control_fd: int, memory_fd: int, threads_fd: int, preloaded: Preloaded | None = None
) -> None:
    """Runs one learner, and returns when it is told to stop or the daemon is gone."""
    # Ctrl-C is left to the daemon, which then stops the learner in an orderly way.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    fds = _Descriptors(memory_fd, threads_fd)
    for fd in (control_fd, *fds):
        os.set_inheritable(fd, False)
    control = LearnerSocket(socket.socket(fileno=control_fd))
    with suppress(EOFError):
        start = receive_start(control)
        control.beat()  # The daemon times the load from here.
        if start.more_devices:
            _run_group(start, control, fds)
        else:
            _run_alone(start, control, fds, preloaded)


def receive_start(control: LearnerSocket) -> Start:
    """Receives the first message. The daemon sends nothing more before `Ready`."""
    while True:
        control.wait()
        match control.commands():
            case []:
                continue
            case [Start() as start]:
                return start
            case others:
                raise ChannelError(f"expected Start and nothing else, got {others!r:.80}")


def lacks_memory(error: BaseException | None) -> bool:
    """Returns whether this error, or an error that caused it, means that memory ran out.

    Our own errors are judged by their type only, because their text may quote a file name or a
    user's data.
    """
    if not isinstance(error, Exception):
        return False
    if isinstance(error, P2PDilocoError):
        return isinstance(error, TooLittleMemoryError) or lacks_memory(error.__cause__)
    return is_out_of_memory(error)


@contextmanager
def _as_memory_error() -> Iterator[None]:
    """Turns an unhandled allocation failure into a MemoryError that names where it happened.

    The learner then exits without saving, because an optimizer step may be half applied.
    """
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        ours = [f for f in frames if str(f.f_globals.get("__package__")).startswith("p2pdiloco")]
        raise MemoryError(
            f"out of memory in {ours[-1].f_code.co_qualname}, which cannot be repeated, so the "
            f"learner restarts from the last merge, with a smaller fit ({one_line(error)})"
        ) from error


@_as_memory_error()
def _run_alone(
    start: Start, control: LearnerSocket, fds: _Descriptors, preloaded: Preloaded | None
) -> None:
    with heartbeats(control.beat):
        spec, task = open_run(start)
        before = preloaded.before if preloaded else None
        choice = choose_fit(spec, start, *_shared_tokens(task), before)
        fit = choice.fit
        model = preloaded.take(fit, start.device) if preloaded else None
        if model is None:
            with counting_load(control):
                model = task.fitted_model(fit, start.device)
        if spec.traits.has_sequences and overflows_fp16(model, fit.precision):
            # This is raised now, before an evaluation can report NaN.
            raise NotFiniteError("the model overflows fp16")
        trainer = task.trainer(model, start.node_key, start.device, fit)
        overhead_s = _warm_up(control, task, trainer)
        local = _prepare(start, spec, task, trainer, choice)
    local = replace(local, overhead_s=overhead_s)
    keep_example_results(task, fit.precision, control.count)
    evaluator = TaskEvaluator(control, task, model)
    _lead(start, control, fds, local, trainer, evaluator, partial(configure, trainer))


@contextmanager
def counting_load(control: LearnerSocket) -> Iterator[None]:
    """Has the heartbeats carry the count of the tensors that are loaded during the block."""

    def note(num_loaded: int, num_tensors: int) -> None:
        control.counts = (num_loaded, num_tensors)
        if num_loaded in (0, num_tensors):
            control.beat()

    with counting_tensors(note):
        yield
    control.count(0, 0)


def _shared_tokens(task: Task) -> tuple[int, int]:
    """Returns the usual length of a prefix that examples share, and the usual prefix tree's size.

    A prefix tree is an example whose sequences share their start. Both figures are in tokens, and
    are 0 if the node has deleted the data.
    """
    return (0, 0) if task.files.are_rows_deleted() else (task.prefix_tokens(), task.tree_tokens())


def _warm_up(control: LearnerSocket, task: Task, trainer: LocalModel) -> float:
    """Tunes the kernels, and returns the fixed cost of an update if the run divides its batch.

    In such a run, members may take smaller batches than the spec's, and choose them by that cost.
    """
    is_divided = task.spec.inner.batch_steps > 1
    if not isinstance(trainer, InnerLoop):
        # This trainer's cost cannot be measured. Infinity makes it take whole batches.
        return math.inf if is_divided else 0.0
    control.announce(Activity.WARMING_UP)
    overhead_s = 0.0
    # CPU time is used, so that the load from other programs does not sway the choice.
    trainer.tune_kernels(time.process_time)
    if is_divided:
        prefix_tokens, _ = _shared_tokens(task)
        overhead_s = trainer.measure_overhead_s(time.perf_counter, prefix_tokens)
    control.announce(Activity.LOADING)
    return overhead_s


def _run_group(start: Start, control: LearnerSocket, fds: _Descriptors) -> None:
    """Runs a learner on several devices, with this process as rank 0."""
    devices = [start.device, *start.more_devices.split(",")]
    # The ranks inherit this empty file, and find each other through it.
    store_fd = open_memory_file(0)

    def join(rank: int) -> tuple[_Rank, Group]:
        is_other_rank = rank != 0
        own = replace(start, device=devices[rank])
        spec, task = open_run(own)
        join_group(rank, len(devices), own.device, store_fd)
        choice = choose_fit(spec, own, *_shared_tokens(task))
        fit = choice.fit
        with nullcontext() if is_other_rank else counting_load(control):
            trainer = build_trainer(task, own.node_key, own.device, fit, own.is_sharded)
        if is_other_rank:  # Only rank 0 hosts the rollout worker.
            own = replace(own, worker="")
        local = _prepare(own, spec, task, trainer, choice)
        if is_other_rank:  # Sharded ranks evaluate together, so all must know the same examples.
            restore_example_results(task, fit.precision)
        else:
            keep_example_results(task, fit.precision, control.count)
        evaluator = TaskEvaluator(control, task, trainer.model)
        return local, Group(trainer, evaluator)

    @_as_memory_error()
    def serve(rank: int) -> None:
        _, group = join(rank)
        work_in_background()
        group.serve()

    with running_ranks(devices, serve), _as_memory_error(), suppress(EOFError):
        with heartbeats(control.beat):
            local, group = join(0)
        _lead(
            start,
            control,
            fds,
            local,
            trainer=group,
            evaluator=group,
            on_settings=group.configure,
        )


def open_run(start: Start) -> tuple[RunSpec, Task]:
    """Sets up this process for its device, and returns the run's spec and task."""
    keep_kernels_in(Path(start.directory))  # bitsandbytes also compiles kernels
    quiet_libraries()
    torch.set_num_threads(start.threads)
    spec = RunSpec.model_validate_json(start.spec)
    # TF32 would fail the test that a rollout worker makes of its engine.
    activate(start.device, is_exact=spec.traits.rolls_out or bool(start.worker))
    if spec.traits.rolls_out and spec.data.sequence_length > RL_UNCHECKPOINTED_TOKENS_MAX:
        # Otherwise the heap keeps most of the memory that gradient checkpointing frees.
        unmap_large_blocks()
    return spec, open_task(spec, RunFiles.in_directory(Path(start.directory)))


def _prepare(start: Start, spec: RunSpec, task: Task, trainer: LocalModel, choice: Choice) -> _Rank:
    """Shares the model with a rollout worker, reseeds torch, compiles the layers if that is wanted,
    and loads the inner checkpoint."""
    is_shared = start.worker and not start.is_sharded
    shared = SharedModel.of(trainer.model, choice) if is_shared else None
    # Forked ranks, and GPUs that were seeded while the model was built, would otherwise all use the
    # same dropout masks.
    torch.seed()
    compiled = None
    if Preferences.model_validate_json(start.preferences).compiles:
        compiled = CompiledLayers(trainer.model, start.device)
    checkpoint_problem = _restore(trainer, start)
    return _Rank(spec, task, trainer, choice.reason, shared, checkpoint_problem, compiled)


def _restore(trainer: LocalModel, start: Start) -> str | None:
    """Loads the inner checkpoint if there is one. Returns why that failed, or None."""
    checkpoint = Path(start.directory) / INNER_CHECKPOINT_FILE
    try:
        if checkpoint.exists():
            trainer.load(checkpoint)
    except StoreError as error:
        return str(error)
    return None


def _lead(
    start: Start,
    control: LearnerSocket,
    fds: _Descriptors,
    local: _Rank,
    trainer: Trainer,
    evaluator: Evaluator,
    on_settings: Callable[[messages.LearnerSettings], None],
) -> None:
    """Reports `Ready` and runs the main loop, in the one process that talks to the daemon.

    `local` is this process's own rank. `trainer` and `evaluator` act for the whole learner, so with
    several devices they are the group of all ranks.
    """
    memory = SharedTensors(fds.memory, [fragment.size for fragment in fragments_of(local.spec)])
    if local.checkpoint_problem:
        control.post(messages.CheckpointFailed(local.checkpoint_problem))
    size = num_parameters(local.trainer.model)
    devices = _describe_devices(start)
    shares_cores = start.device == "cpu" and start.threads >= usable_cores()
    control.post(messages.Ready(size, devices, trainer.num_steps, local.overhead_s, shares_cores))
    has_rows = not local.task.files.are_rows_deleted()
    if has_rows:
        held_out = astuple(local.task.held_out_size())
        control.post(messages.SampleCounted(local.task.num_sample_tokens(), held_out))
    changes = ChangeReporter(control, local.task, local.trainer, local.why_fit, local.compiled)
    changes.report()
    _announce_compilations(control)
    has_heartbeats_in_steps = isinstance(trainer, FittedLoop)
    process = LearnerProcess(
        control,
        memory,
        trainer,
        evaluator,
        Path(start.directory) / INNER_CHECKPOINT_FILE,
        queued=queued_clock(),
        feed=feed_of(trainer) if has_rows else EmptyFeed(),
        after_step=changes.report,
        write_limit=start.write_limit,
        configure=on_settings,
        stepping=Activity.TRAINING if has_heartbeats_in_steps else Activity.TRAINING_UNOBSERVED,
        device=local.shared.device if local.shared else None,
    )
    # The priority is lowered only now, because everything else waits for the learner's start.
    work_in_background()
    if local.shared is None:
        with heartbeats(control.beat):
            process.run()
        return
    beat_after_layers(local.trainer.model, control.beat)
    call_after_layers(local.trainer.model, partial(local.shared.device.offer, control.beat))
    serve_in_thread(fds.threads, local.shared)
    process.run()


def _announce_compilations(control: LearnerSocket) -> None:
    """Tells the watchdog when torch compiles within a step, which any new shape can cause."""
    from torch._dynamo.callback import on_compile_end, on_compile_start

    def change(before: Activity, after: Activity, *_: object) -> None:
        if control.activity is before:
            control.announce(after)

    on_compile_start(partial(change, Activity.TRAINING, Activity.COMPILING))
    on_compile_end(partial(change, Activity.COMPILING, Activity.TRAINING))


def _describe_devices(start: Start) -> str:
    if not start.more_devices:
        return start.device
    count = 1 + len(start.more_devices.split(","))
    kind = torch.device(start.device).type
    parallelism = "FSDP2" if start.is_sharded else "DDP"
    return f"{count} x {kind} ({parallelism})"


if __name__ == "__main__":
    run_process([int(each) for each in sys.argv[1:]])
