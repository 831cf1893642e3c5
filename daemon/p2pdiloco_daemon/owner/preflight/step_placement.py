"""Chooses the device and precision of the check's test step."""

from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec

from rich.filesize import decimal

from p2pdiloco.models.hardware.fused_attention import prepare_attention
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import (
    Fit,
    Precision,
    Preferences,
    learner_bytes,
    state_bytes,
    stored_precision,
)
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.model_placement import (
    ModelPlacement,
    NoRoom,
    find_placement,
    free_bytes_on,
)
from p2pdiloco_daemon.owner.preflight.own_machine import OwnMachine
from p2pdiloco_daemon.system.gpu_allocator import expand_segments
from p2pdiloco_daemon.training.learner.fitting import measure_device


def place_on_gpu(spec: RunSpec, machine: OwnMachine, wanted: Precision | None) -> ModelPlacement:
    """Returns the machine's GPU with the fit that a learner would plan for it. Raises NoRoom."""
    options = machine.options
    gpu = options.device
    if not free_bytes_on(gpu):
        raise NoRoom(f"{gpu} has no free memory")
    expand_segments(gpu)
    device = measure_device(spec, gpu, threads=1)
    device = replace(device, traits=prepare_attention(gpu, config_sizes(spec).head_size))
    fit = plan_fit(spec, device, options.preferences.model_copy(update={"precision": wanted}))
    needed_bytes = learner_bytes(spec, fit, device.traits)
    # The step needs less than a node does, except that it is never sharded.
    is_admitted = machine.capacity(spec).admits(spec) and not options.shard
    if not is_admitted and needed_bytes > device.free_bytes:
        raise NoRoom(
            f"a step needs about {decimal(needed_bytes)} of memory on {gpu} "
            f"({decimal(device.free_bytes)} are free)"
        )
    # Only the frozen base under an adapter is held in fewer bits.
    precision = _fp16_as_bf16(fit.precision) if spec.adapter else "float32"
    return ModelPlacement(gpu, precision, fit)


def place_on_cpu(spec: RunSpec, wanted: Precision | None) -> ModelPlacement:
    """Finds the precision in which the host can hold an adapter's base for a step. Raises NoRoom.

    It tries only the `wanted` precision if there is one. Otherwise it tries the stored precision,
    and then the smaller ones to which a member would fall back.
    """
    descending: list[Precision] = ["float32", "bf16", "4bit"]
    stored = stored_precision(spec)
    precisions = descending[descending.index(stored) :]
    if not find_spec("bitsandbytes"):
        precisions.remove("4bit")
    if wanted:
        precisions = [_fp16_as_bf16(wanted)]

    def needed_bytes(placement: ModelPlacement) -> int:
        smallest_fit = Fit(wanted or placement.precision, 1, gradient_checkpointing=True)
        return learner_bytes(spec, smallest_fit)

    placement = find_placement(precisions, needed_bytes, "cpu", may_fill=True)
    # Converting the weights on each use would slow the timed step, so float32 is preferred.
    if placement.precision == "bf16" and not wanted:
        with suppress(NoRoom):
            return find_placement(["float32"], lambda placement: 2 * needed_bytes(placement), "cpu")
    return placement


def place_in_float32(spec: RunSpec) -> ModelPlacement:
    """Returns the CPU for a model that is always held in float32. Raises NoRoom."""
    return find_placement(["float32"], lambda _: state_bytes(spec, "float32"), "cpu", may_fill=True)


def fit_on_cpu(spec: RunSpec, placement: ModelPlacement, precision: Precision | None) -> Fit:
    """Plans the step on the CPU. Weights that are held below float32 need checkpointing there."""
    checkpointing = None if placement.precision == "float32" else True
    wanted = Preferences(precision=precision, gradient_checkpointing=checkpointing)
    return plan_fit(spec, measure_device(spec, "cpu", threads=1), wanted)


def _fp16_as_bf16(precision: Precision) -> Precision:
    """Returns the precision as a `ModelPlacement` names it, which calls any 16-bit type bf16."""
    return "bf16" if precision == "fp16" else precision
