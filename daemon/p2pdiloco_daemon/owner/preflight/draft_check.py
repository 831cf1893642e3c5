"""The child process of the preflight check, which tests a draft as a node would run it.

It builds the run, rebuilds the model from the run's files, checks that the logits are unchanged,
and takes a test step.

There are two cases. If the whole model was loaded on the CPU for the build, `Built` has its
original logits. An adapter on a language model is built without the values of its frozen base, so
the base is first loaded here, and its logits without the adapter are the reference. If no device
can hold that base, the run may still be signed, with a warning.

Under `train`, a process that has loaded that base on the learner's device does not exit after its
reply, but becomes the first learner.
"""

import gc
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import torch
from platformdirs import user_cache_path
from safetensors import SafetensorError

from p2pdiloco.errors import NotFiniteError, TooLittleMemoryError, UserError, one_line
from p2pdiloco.limits.settings import spare_threads
from p2pdiloco.models.adapters import without_adapter
from p2pdiloco.models.experts import balancing_coefficient
from p2pdiloco.models.hardware.accelerators import (
    activate,
    avoiding_fp16,
    free_unused_memory,
    is_out_of_memory,
    traits_of,
)
from p2pdiloco.models.hardware.devices import HALVES
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.models.memory.fit import (
    Fit,
    Precision,
)
from p2pdiloco.models.probes import require_same_logits
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco.spec.signed import canonical_bytes, spec_from_bytes
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight import report
from p2pdiloco_daemon.owner.preflight.assessment import RunForecast, Tried, assess, forecast_run
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.first_step import take_first_step
from p2pdiloco_daemon.owner.preflight.forecast import keep_work_forecast
from p2pdiloco_daemon.owner.preflight.gguf_check import try_gguf
from p2pdiloco_daemon.owner.preflight.input_record import begin_record
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.launch import (
    DRAFT_CHECK,
    OUT_OF_MEMORY,
    CheckRequest,
    OwnNode,
)
from p2pdiloco_daemon.owner.preflight.model_placement import (
    ModelPlacement,
    NoRoom,
    load_model,
    showing_load,
)
from p2pdiloco_daemon.owner.preflight.own_machine import (
    OwnMachine,
    TooLong,
    fit_on_cpu,
    place_in_float32,
    place_on_cpu,
    place_on_gpu,
)
from p2pdiloco_daemon.owner.preflight.run_writing import Built
from p2pdiloco_daemon.owner.preflight.signing import keep_unsigned_keys
from p2pdiloco_daemon.owner.preflight.workloads.interface import WorkloadChecks
from p2pdiloco_daemon.storage.directories import make_private
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.system.imports import freeze_objects
from p2pdiloco_daemon.system.libraries import quiet_libraries, trim_heap
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.system.progress import timer
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.system.terminal import say
from p2pdiloco_daemon.training.learner.child import process as learner
from p2pdiloco_daemon.training.learner.child.preloaded import Preloaded, await_descriptors
from p2pdiloco_daemon.training.learner.fitting import measure_device

_UNCHECKED = (
    "The names and shapes of its tensors are right, but it was not checked that its weights are "
    "finite, that it is causal, that a node rebuilds it faithfully, or "
    "that it takes a step; run `p2pdiloco check` on a member's machine, or watch the first to join"
)
_OVERFLOWS_FP16 = (
    "the model overflows fp16, so GPUs that lack bf16, such as this one, train it without fp16, "
    "which is slower"
)
_NOT_FINITE_IN_FP16 = (
    "the model's values are not finite in fp16; use --precision auto, which does without fp16 "
    "after an overflow"
)


def try_draft(
    request: CheckRequest,
    on_base: Callable[[BaseFiles], None] | None = None,
    keep: Callable[[Preloaded], None] = lambda _: None,
) -> report.Checked:
    """Builds and tests the run in the request's directory. Raises UserError if it cannot train.

    If the owner's node needs a shorter length and may choose one, the run is built again with it.
    If that build fails or loses most of the answers, the draft keeps its length.

    `keep` gets the tested model, if the request wants it for a learner.
    """
    machine = OwnMachine(request.hardware)
    attempt = request
    while True:  # The length falls with each try, and is restored at most once.
        try:
            return _build_and_try(attempt, machine, on_base, keep)
        except TooLong as shorter:
            draft = with_length(request.draft, shorter.length)
            attempt = request.model_copy(update={"draft": draft})
        except UserError as error:
            if attempt is request:
                raise
            say(
                f"the length is not lowered to the {attempt.draft.data.sequence_length:,} tokens "
                f"that fit this machine: {one_line(error)}",
                file=sys.stderr,
            )
            machine.keep_length()
            attempt = request


def _build_and_try(
    request: CheckRequest,
    machine: OwnMachine,
    on_base: Callable[[BaseFiles], None] | None,
    keep: Callable[[Preloaded], None],
) -> report.Checked:
    segments = _segments_folder(request)
    files = RunFiles.in_directory(request.directory)
    inputs = Inputs(request.draft, request.base, segments, machine)
    inputs.on_base = on_base
    shutil.rmtree(files.root, ignore_errors=True)  # left by an attempt that was never signed
    with _as_user_errors(request.directory):
        record = begin_record(request.draft, request.base) if request.is_kept else None
        built = build_run(inputs, request.directory, is_kept=request.is_kept)
        if record:
            inputs.keep_record(record, built.spec, request.directory)
        if built.data:
            machine.require_most_targets(built.data.num_targets)
        keep_unsigned_keys(request.draft, request.directory)
        gc.collect()  # frees the original model before the copy is built
        # The tests use the spec as a member would parse it from the signed bytes.
        spec = spec_from_bytes(canonical_bytes(built.spec))
        code = inputs.workload.try_task(spec, files)
        tried = _try_model(spec, built, inputs, request)
        task = open_task(spec, files)
        gguf = try_gguf(task) if spec.traits.has_sequences else None
    if segments:
        shutil.rmtree(segments, ignore_errors=True)
    if spec.data.source == "own":  # the owner's data was only a private sample
        shutil.rmtree(files.data, ignore_errors=True)
    forecast = _forecast(task, built, request, tried) if tried else None
    found = assess(spec, built, inputs, tried=tried, forecast=forecast, code=code, gguf=gguf)
    assert spec.genesis
    free_before = None
    # After an overflow, the model is not the one that a first learner would load.
    if tried and tried.preloaded and not machine.avoids_fp16:
        keep(tried.preloaded)
        free_unused_memory(tried.step.facts.device)
        trim_heap()
        free_before = replace(machine.free, limit_bytes=None)  # The node applies its own limit.
    return report.Checked(genesis=spec.genesis, report=found, free_before=free_before)


def _forecast(task: Task, built: Built, request: CheckRequest, tried: Tried) -> RunForecast:
    """Returns the forecast of the run, and stores that of its parts."""
    forecast = forecast_run(
        task,
        built.data,
        tried.step,
        load_s=tried.load_s,
        num_members=request.num_members,
        elapsed_s=max(0.0, time.time() - request.began_at),
    )
    keep_work_forecast(request.directory, forecast.work)
    return forecast


def _try_model(spec: RunSpec, built: Built, inputs: Inputs, request: CheckRequest) -> Tried | None:
    """Rebuilds the model as a node would, and takes a test step.

    Returns None if this machine has no room for the base. Like a node, it tries again without fp16
    after an overflow.
    """
    machine = inputs.machine
    device = machine.options.device
    warnings = machine.require_fit(spec)
    wanted = _usable_precision(built, request.hardware.precision)
    try:
        tried = _try_on_best_device(spec, built, inputs, request, wanted)
    except NotFiniteError as error:
        if wanted == "fp16":
            raise UserError(_NOT_FINITE_IN_FP16) from error
        # Another try helps only if fp16 was the device's choice, and not the owner's.
        if wanted not in (None, "4bit") or traits_of(device).precision != "fp16":
            raise
    else:
        inputs.warnings += warnings
        return tried
    free_unused_memory(device)
    inputs.warnings.append(_OVERFLOWS_FP16)
    machine.avoids_fp16 = True
    with avoiding_fp16():
        return _try_model(spec, built, inputs, request)


def _try_on_best_device(
    spec: RunSpec, built: Built, inputs: Inputs, request: CheckRequest, wanted: Precision | None
) -> Tried | None:
    """Tries the model on the GPU, or with a warning on the CPU, or else returns None."""
    try_with = partial(_try_with_placement, spec, built, inputs.workload, request)
    device = inputs.machine.options.device
    gpu_problem = ""
    if device != "cpu":
        try:
            placement = place_on_gpu(spec, inputs.machine, wanted)
            assert placement.fit
            return try_with(placement, placement.fit.precision)
        except NoRoom as error:
            gpu_problem = str(error)
        except (MemoryError, RuntimeError, TooLittleMemoryError) as error:
            if not is_out_of_memory(error):
                raise
            gpu_problem = f"{device} ran out of memory"
        free_unused_memory(device)
    try:
        if built.original_logits is None:
            placement = place_on_cpu(spec, wanted)
        else:
            placement = place_in_float32(spec)
    except NoRoom as error:
        also = f", and {gpu_problem}" if gpu_problem else ""
        inputs.warnings.append(
            f"this machine cannot hold the model, which {error}{also}. {_UNCHECKED}"
        )
        return None
    if gpu_problem:
        say("taking the test step on the CPU, which may take minutes ...", file=sys.stderr)
        inputs.warnings.append(f"the test step and its time are the CPU's, because {gpu_problem}")
    return try_with(placement, wanted)


def _usable_precision(built: Built, wanted: Precision | None) -> Precision | None:
    """Returns the precision that the owner asked for, or None if a node would not use it."""
    can_quantize = built.original_logits is None and find_spec("bitsandbytes")
    if wanted == "4bit" and not can_quantize:
        return None
    return wanted


def _try_with_placement(
    spec: RunSpec,
    built: Built,
    workload: WorkloadChecks,
    request: CheckRequest,
    placement: ModelPlacement,
    precision: Precision | None,
) -> Tried:
    """Compares the rebuilt model's logits with the original's, and takes a test step.

    If `precision` is None, it uses the precision that a member would choose.
    """
    task = open_task(spec, RunFiles.in_directory(request.directory))
    before = None  # It is measured only if a learner may take over the model.
    loads_base = built.original_logits is None
    if loads_base and placement.device == request.preloader_device and not workload.generates:
        before = measure_device(spec, placement.device, threads=1)
    began_at = time.perf_counter()
    with showing_load():
        if built.original_logits is not None:  # They came from the CPU, so the new logits must too.
            model = task.model()
            expected = built.original_logits
        else:
            if precision:
                activate(placement.device, is_exact=True)
                model = task.fitted_model(placement.fit or Fit(precision, 1), placement.device)
            else:
                model, precision = load_model(task, placement)
            with without_adapter(model):
                expected = task.probe(model)
    load_s = time.perf_counter() - began_at
    balancing_weight = balancing_coefficient(model)
    with timer("comparing the model with the original"):
        # An adapter that resumes an earlier one changes the logits, so the comparison uses those
        # from before its weights are set.
        untrained = task.probe(model) if spec.adapter and spec.adapter.start else None
        set_weights(model, spec, genesis_anchors(request.directory, spec))
        logits = task.probe(model) if untrained is None else untrained
        difference = require_same_logits(model, logits, expected)
        task.require_faithful(model)
    num_threads = None
    if placement.device == "cpu":
        node = request.hardware.node or OwnNode()
        num_threads = node.num_threads or spare_threads(usable_cores())
    fit = placement.fit or fit_on_cpu(spec, placement, precision)
    with timer("taking a test step"):
        step = take_first_step(
            spec,
            task.files,
            model,
            placement.device,
            fit,
            has_data=built.data is not None,
            num_threads=num_threads,
        )
    if workload.generates:
        # A generation engine gets its own model unless this one is held in float32.
        held = precision if precision in HALVES else placement.precision
        if held != "float32":
            del model  # there is no room for two models
            gc.collect()
            with showing_load():
                model = task.policy(held, placement.device)
        with timer("generating a test answer"):
            workload.try_generating(spec, model, placement.device)
    preloaded = None
    # No learner computes in float32 on weights that are held in 16 bits, as `load_model` may.
    widens_weights = precision == "float32" and placement.precision != "float32"
    if before and not widens_weights:
        assert precision
        preloaded = Preloaded(model, replace(fit, precision=precision), before)
    return Tried(difference, step, balancing_weight, load_s, preloaded)


def _segments_folder(request: CheckRequest) -> Path | None:
    """Returns the folder that caches tokenized data across interrupted attempts, if there is one.

    A run that is only checked has a temporary directory, so it uses the user's cache instead.
    """
    if request.is_kept:
        return request.directory / "genesis" / "tokenized"
    with suppress(RuntimeError, OSError):  # the user has no home, or cannot write there
        cache = user_cache_path("p2pdiloco") / "tokenized"
        if cache.is_absolute():
            make_private(cache)
            return cache / request.draft.name
    return None


@contextmanager
def _as_user_errors(directory: Path) -> Iterator[None]:
    """Converts write errors, and the many errors of a misconfigured model, into UserError."""
    try:
        yield
    except (OSError, SafetensorError) as error:
        raise UserError(
            f"the run cannot be written to {directory}: {one_line(error)}; make room, or choose "
            "another place (bootstrap: --dir; check: TMPDIR)"
        ) from error
    except (
        ArithmeticError,
        AssertionError,
        AttributeError,
        ImportError,
        LookupError,
        MemoryError,
        RuntimeError,
        TypeError,
        ValueError,
    ) as error:
        if is_out_of_memory(error):
            raise UserError(OUT_OF_MEMORY) from error
        raise UserError(
            "the model fails in a preflight check, as it would on every node "
            f"({type(error).__name__}: {one_line(error)}); check its configuration, such as the "
            "numbers of heads"
        ) from error


def _main() -> None:
    """Answers the call, and then becomes the learner if the check has kept its model."""
    quiet_libraries()
    freeze_objects()  # Rows cause many collections, each of which would visit the libraries.
    torch.set_num_threads(1)
    control_fd = os.dup(int(sys.argv[1]))  # `serve` closes its own.
    kept: list[Preloaded] = []
    with redirect_stdout(sys.stderr):
        serve(DRAFT_CHECK, partial(try_draft, keep=kept.append))
    if not kept:
        return
    with open(os.devnull, "wb") as nothing:  # The caller waits for the end of our output.
        os.dup2(nothing.fileno(), 2)
    fds = await_descriptors(control_fd, learner.__name__)
    if fds:
        learner.run_process(fds, kept[0])


if __name__ == "__main__":
    _main()
