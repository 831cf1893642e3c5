"""Builds a rollout worker from its node's resources, and runs it.

The worker is normally a thread of the learner's process (`run_thread`), and otherwise a process
of its own (`process.py`). The two differ only in their `Resources`.

Learner and worker use the device in turns, and whichever *holds* it may compute. The worker calls
`control.beat` during long work, so that the daemon does not take it to be hung.
"""

import gc
import json
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

import torch
from transformers import PreTrainedModel

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.export.decoding import GREEDY, decoding_of
from p2pdiloco.models.hardware.accelerators import (
    float_type,
    free_unused_memory,
    is_out_of_memory,
    select,
)
from p2pdiloco.models.memory.fit import Precision, Preferences, stored_precision
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.engines import explain_fallback, open_engine
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco.tasks.rl.rules import rl_of, rulebook_of, task_key
from p2pdiloco_daemon.system.libraries import KERNELS_NAME
from p2pdiloco_daemon.system.processes.child_thread import Exit
from p2pdiloco_daemon.system.processes.diagnostics import OUT_OF_MEMORY_CODE
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.training.learner.child.heartbeat import beat_after_layers, heartbeats
from p2pdiloco_daemon.training.learner.child.shared_device import SharedDevice
from p2pdiloco_daemon.training.learner.child.shared_model import SharedModel
from p2pdiloco_daemon.training.memory.worker_needs import WorkerPlan, plan_worker
from p2pdiloco_daemon.training.rl.held_out import held_out_rules
from p2pdiloco_daemon.training.rl.user_code.task import OwnTask, code_of
from p2pdiloco_daemon.training.rl.worker.answers import context_length
from p2pdiloco_daemon.training.rl.worker.detokenizer import detokenizer_of
from p2pdiloco_daemon.training.rl.worker.evaluations import Evaluations
from p2pdiloco_daemon.training.rl.worker.loop import NO_VERSION, RolloutLoop, WorkerSocket
from p2pdiloco_daemon.training.rl.worker.messages import Noted, Ready, Start
from p2pdiloco_daemon.training.rl.worker.turns import Turns
from p2pdiloco_daemon.training.rl.worker.vllm.engine import VllmEngine, require_same_policy
from p2pdiloco_daemon.training.rl.worker.vllm.server import VllmFailed
from p2pdiloco_daemon.training.rollout_backends import TORCH, VLLM, vllm_program, why_not_vllm


@dataclass(frozen=True, slots=True, kw_only=True)
class Resources:
    """The memory and the model that a node gives its worker."""

    plan: Callable[[str], WorkerPlan]
    """Plans the worker's memory for a backend."""
    new_policy: Callable[[Precision], PreTrainedModel]
    """Returns a model for an engine to take over, in the precision of a plan."""


ResourcesOf = Callable[[Start, Task, WorkerSocket], Resources]


def run_worker(
    control_fd: int,
    memory_fd: int,
    device: SharedDevice,
    resources_of: ResourcesOf,
    on_ready: Callable[[], None] = lambda: None,
) -> Exit:
    """Runs one worker, until it is told to leave, fails, or the daemon is gone.

    The caller must not hold the device.
    """
    control = WorkerSocket(socket.socket(fileno=socket.dup(control_fd)))
    try:
        with closing(control), suppress(EOFError):
            start = control.receive_start()
            with device.held(control.beat), ExitStack() as stack:
                assembly = _Assembly(start, control, device, stack)
                assembly.loop(resources_of, memory_fd, on_ready).run()
    except (P2PDilocoError, MemoryError, RuntimeError) as error:
        if is_out_of_memory(error):  # The errors of vLLM's server arrive only as text.
            return OUT_OF_MEMORY_CODE, str(error)
        if not isinstance(error, P2PDilocoError):
            raise
        return 1, str(error)
    finally:
        gc.collect()  # The learner, or the next worker, gets this one's memory.
    return 0, ""


def run_thread(shared: SharedModel, control_fd: int, memory_fd: int) -> Exit:
    """Runs one worker on the base that the learner has loaded, for `child_thread.serve_in_thread`.

    The worker has trained weights of its own, since it generates with the merged model while the
    learner moves on. `learner.child.shared_device` says how the two take turns.
    """

    def resources_of(start: Start, task: Task, _control: WorkerSocket) -> Resources:
        select(start.device)  # Each thread has a current device of its own.
        plan = partial(plan_worker, task.spec, shared.choice.device, shared.choice.fit)
        return Resources(plan=plan, new_policy=lambda _precision: shared.new_policy())

    return run_worker(control_fd, memory_fd, shared.device, resources_of)


class _Assembly:
    """Builds the parts of one worker, and has `stack` close them."""

    def __init__(
        self, start: Start, control: WorkerSocket, device: SharedDevice, stack: ExitStack
    ) -> None:
        self._start = start
        self._control = control
        self._device = device
        self._stack = stack
        self._files = RunFiles.in_directory(Path(start.directory))
        self._task = open_task(RunSpec.model_validate_json(start.spec), self._files)
        self._spec = self._task.spec

    def loop(
        self, resources_of: ResourcesOf, memory_fd: int, on_ready: Callable[[], None]
    ) -> RolloutLoop:
        """Returns the worker's main loop, once it has reported `Ready`."""
        spec = self._spec
        control = self._control
        with heartbeats(control.beat):
            resources = resources_of(self._start, self._task, control)
            engine, plan = self._backend(resources)
        beat_after_layers(engine.model, control.beat)
        fragments = fragments_of(spec)
        memory = SharedTensors(memory_fd, [fragment.size for fragment in fragments])
        detokenizer = detokenizer_of(self._task, engine.model.generation_config)
        turns = None
        evaluations = None
        if spec.rl is not None:
            key = task_key(spec)
            rules_of = partial(rulebook_of, spec, key, task=self._own_task())
            turns = Turns(engine, rules_of, control.post)
            evaluations = self._evaluations(resources, plan)
        length_max = spec.data.sequence_length
        context = context_length(engine, length_max, has_turns=turns is not None)
        has_labels = self._task.conventions.has_labels
        decoding = GREEDY if has_labels else decoding_of(engine.model.generation_config)
        fields = json.dumps(decoding and asdict(decoding))
        description = self._prepack_and_describe(engine)
        control.post(Ready(self._start.device, detokenizer.chats, description, context, fields))
        on_ready()
        return RolloutLoop(
            control,
            memory,
            fragments,
            engine,
            detokenizer,
            length_max,
            device=self._device,
            plan=plan,
            turns=turns,
            evaluations=evaluations,
        )

    def _prepack_and_describe(self, engine: Backend) -> str:
        """Prepacks the weights of a built-in engine on a CPU, and returns a line for the log."""
        dtype = str(engine.dtype).removeprefix("torch.")
        by = "by vLLM " if isinstance(engine, VllmEngine) else ""
        words = f"{by}in {dtype}, with a cache of {engine.cache_tokens:,} tokens"
        if isinstance(engine, Engine) and not engine.is_fused:
            words += "; the fused pass does not compute this model, so decoding is slower"
        if isinstance(engine, Engine) and self._start.device == "cpu":
            words += f"; {engine.prepack(time.thread_time)}"
        if explanation := explain_fallback(engine):
            words += f"; {explanation}"
        return words

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        """Surrounds a wait for another process, during which the learner may have the device."""
        self._control.beat()
        with self._device.released(self._control.beat):
            yield

    def _own_task(self, *, held_out: bool = False) -> OwnTask | None:
        """Opens the owner's task, if the run has code. The member has consented to that code."""
        spec = self._spec
        if not spec.code_digest:
            return None
        task = OwnTask(
            rl_of(spec),
            code_of(spec, self._files),
            held_out=held_out,
            tell=lambda text: self._control.post(Noted(text)),
            waiting=self._waiting,
        )
        return self._stack.enter_context(closing(task))

    def _evaluations(self, resources: Resources, plan: WorkerPlan) -> Evaluations:
        def new_engine(num_tasks: int) -> Backend:
            policy = resources.new_policy(plan.precision)
            beat_after_layers(policy, self._control.beat)
            limits = Limits(
                cache_bytes=plan.held_out_cache_bytes,
                num_rows_max=self._start.rows_max,
                num_waiting_max=num_tasks,
            )
            return open_engine(policy, limits, time.perf_counter)

        rules_of = partial(held_out_rules, self._spec, self._own_task(held_out=True))
        group_size = rl_of(self._spec).group_size
        return Evaluations(new_engine, rules_of, group_size, plan.precision, self._control.post)

    def _backend(self, resources: Resources) -> tuple[Backend, WorkerPlan]:
        """Starts vLLM if that was chosen and works here, and otherwise the built-in engine."""
        spec = self._spec
        if self._start.backend == VLLM:
            try:
                return self._vllm_backend(resources)
            except (UserError, OSError, KeyError) as error:
                why = f"its answer lacks {error}" if isinstance(error, KeyError) else str(error)
                note = f"rollouts use the built-in engine instead of vLLM: {why}"
                self._control.post(Noted(note))
            free_unused_memory(self._start.device)  # the model of the failed attempt
        plan = resources.plan(TORCH)
        engine = open_engine(
            resources.new_policy(plan.precision),
            self._limits(plan),
            time.process_time if self._start.device == "cpu" else time.perf_counter,
            drafter=SuffixDrafter(),
            version=NO_VERSION,
            # New weights make running requests compute their caches again, except with an adapter
            # outside RL. Such an adapter may change faster than a CPU prefills, so that no answer
            # would ever end.
            recomputes=spec.rl is not None or spec.adapter is None,
        )
        return engine, plan

    def _vllm_backend(self, resources: Resources) -> tuple[Backend, WorkerPlan]:
        """Starts and tests vLLM.

        The test compares vLLM with our own copy of the model. In an RL run, that copy shares the
        learner's base. In other runs, its weights stay mapped from their file.
        """
        spec = self._spec
        start = self._start
        wanted = Preferences.model_validate_json(start.preferences)
        if reason := why_not_vllm(spec, wanted.precision):
            raise VllmFailed(reason)
        plan = resources.plan(VLLM)
        if plan.precision == "float32" and start.device != "cpu":
            raise VllmFailed("on a GPU, vLLM computes adapters only in 16 bits")
        note = "the rollout worker is starting vLLM, which can take some minutes"
        self._control.post(Noted(note))
        if spec.rl:
            model = resources.new_policy(plan.precision)
        else:
            model = self._task.model(stored_precision(spec))
        engine = VllmEngine(
            model,
            self._limits(plan),
            time.perf_counter,
            program=vllm_program(),
            directory=Path(start.directory).resolve() / KERNELS_NAME / "vllm-server",
            length_max=spec.data.sequence_length,
            dtype=float_type(plan.precision),
            device=torch.device(start.device),
            waiting=partial(self._device.released, self._control.beat),
        )
        with ExitStack() as on_failure:
            on_failure.callback(engine.close)
            require_same_policy(engine, spec.data.sequence_length)
            self._stack.push(on_failure.pop_all())
        engine.version = NO_VERSION  # The engine still has the test's random adapter.
        return engine, plan

    def _limits(self, plan: WorkerPlan) -> Limits:
        return Limits(
            cache_bytes=plan.cache_bytes,
            num_rows_max=self._start.rows_max,
            num_waiting_max=self._start.waiting_max,
            prepacked_bytes=plan.prepacked_bytes,
        )
