"""Finds a device with enough memory for a model, and loads a run's model there.

Everything that uses a model only briefly relies on it: `check`, a bootstrap peer's evaluation,
`export` and `sample`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache

import torch
from rich.filesize import decimal
from torch.nn.utils.parametrize import register_parametrization
from transformers import PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.export.origin import stored_tensors
from p2pdiloco.models.experts import stack_names
from p2pdiloco.models.hardware.accelerators import activate, avoiding_fp16
from p2pdiloco.models.hardware.devices import HALVES
from p2pdiloco.models.loader import counting_tensors
from p2pdiloco.models.memory.fit import USABLE_SHARE, Fit, Precision, stored_precision
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.system.progress import TENSOR, progress_bar
from p2pdiloco_daemon.system.sensors import free_memory_bytes
from p2pdiloco_daemon.training.learner.device import choose_device
from p2pdiloco_daemon.training.learner.fitting import measure_device
from p2pdiloco_daemon.training.memory.estimates import EVALUATION_FIXED_BYTES, evaluation_bytes


@dataclass(frozen=True, slots=True)
class ModelPlacement:
    """A device, and the precision in which it holds the weights. bf16 stands for any 16 bits."""

    device: str
    precision: Precision
    fit: Fit | None = None
    """The fit of a test step, if that was planned together with the placement."""


class NoRoom(UserError):
    """No device has enough memory. The message states how much is needed and how much is free."""


def devices_to_try(wanted: str) -> tuple[str, ...]:
    """Returns the device for this value of `--device`, followed by the CPU if that is another."""
    return tuple(dict.fromkeys((choose_device(wanted), "cpu")))


def free_bytes_on(device: str) -> int:
    """Returns the device's free memory, which is 0 if it has no room even for a context."""
    try:
        return free_memory_bytes(device)
    except RuntimeError:
        return 0


def find_placement(
    precisions: Sequence[Precision],
    needed_bytes: Callable[[ModelPlacement], int],
    wanted: str = "auto",
    *,
    may_fill: bool = False,
) -> ModelPlacement:
    """Returns the first of `precisions` that fits the GPU, or else the first that fits the host.

    A placement must leave some memory spare. With `may_fill`, the last precision that is tried on a
    device may use all of it, as a learner's smallest fit may. Only a GPU falls back to 4 bits,
    because a CPU would take many minutes to quantize. Raises NoRoom if nothing fits.
    """
    shortages = {}
    for device in devices_to_try(wanted):
        free = free_bytes_on(device)
        usable = list(precisions)
        if device == "cpu" and "4bit" in usable[1:]:
            usable.remove("4bit")
        for precision in usable:
            placement = ModelPlacement(device, precision)
            share = 1.0 if may_fill and precision == usable[-1] else USABLE_SHARE
            needed = round(needed_bytes(placement) / share)
            if needed <= free:
                return placement
            memory = "memory" if device == "cpu" else f"memory on {device}"
            shortages[device] = f"about {decimal(needed)} of {memory} ({decimal(free)} are free)"
    raise NoRoom(f"needs {' or '.join(shortages.values())}")


def place_for_evaluation(
    spec: RunSpec, device: str = "auto", limit_bytes: int | None = None
) -> ModelPlacement:
    """Finds a device to evaluate the model on, in its stored precision. Raises NoRoom.

    There is no fallback to fewer bits, because the losses are compared with each other.
    `limit_bytes` is the user's limit on the host's memory.
    """
    needed_bytes = evaluation_bytes(spec) - EVALUATION_FIXED_BYTES
    placement = find_placement([stored_precision(spec)], lambda _: needed_bytes, device)
    host_bytes = evaluation_bytes(spec) if placement.device == "cpu" else EVALUATION_FIXED_BYTES
    if limit_bytes is not None and host_bytes > limit_bytes:
        allowed = f"`--memory` allows {decimal(limit_bytes)}"
        raise NoRoom(f"needs about {decimal(host_bytes)} of memory ({allowed})")
    return placement


def load_to_evaluate(task: Task, placement: ModelPlacement) -> PreTrainedModel:
    """Loads the model for an evaluation.

    It computes in float32 on any device, so that rounding does not decide which model is best. A
    base that is stored in 4 bits computes in bf16 where that is fast, but never in fp16.
    """
    with avoiding_fp16():
        model, _ = load_model(task, placement, may_round=False)
    return model


def load_model(
    task: Task, placement: ModelPlacement, may_round: bool = True
) -> tuple[PreTrainedModel, Precision]:
    """Returns the run's model, and the precision in which it computes.

    With `may_round`, it computes in 16 bits wherever a member would. Otherwise, a 16-bit base is
    held in its stored type and computes in float32.
    """
    activate(placement.device, is_exact=True)
    if may_round and placement.precision != "4bit":
        fastest = measure_device(task.spec, placement.device, threads=1).fastest
        if fastest in HALVES:
            return task.model(fastest, placement.device), fastest
    if placement.precision != "bf16":
        return task.model(placement.precision, placement.device), placement.precision
    is_fp16 = any(each.dtype == "F16" for each in stored_tensors(task.files.base).values())
    held: Precision = "fp16" if is_fp16 else "bf16"
    model = task.model(held, placement.device)
    # A model with stacked experts computes in 16 bits. peft parametrizes those weights itself, and
    # would not undo the parametrization of `_widen_on_use`.
    if stack_names(model):
        return model, held
    _widen_on_use(model)
    return model, "float32"


@contextmanager
def showing_load() -> Iterator[None]:
    """Counts the tensors of a checkpoint that the block loads, from the first to the block's end.

    The bar begins only then, because the hub draws its own while it downloads the checkpoint.
    """
    with ExitStack() as stack:
        bar = cache(lambda: stack.enter_context(progress_bar("loading the model", TENSOR)))
        with counting_tensors(lambda num_loaded, num_tensors: bar()(num_loaded, num_tensors)):
            yield


class _Float32(torch.nn.Module):
    """A parametrization that converts a weight to float32."""

    def forward(self, weight: torch.Tensor) -> torch.Tensor:
        return weight.float()


def _widen_on_use(model: PreTrainedModel) -> None:
    """Makes the model convert each 16-bit weight to float32 whenever the weight is read.

    Autograd keeps those copies, so training such a model needs gradient checkpointing.
    """
    for module in list(model.modules()):
        for name, weight in list(module.named_parameters(recurse=False)):
            if weight.dtype in (torch.bfloat16, torch.float16):
                register_parametrization(module, name, _Float32(), unsafe=True)
        for name, buffer in list(module.named_buffers(recurse=False)):
            if buffer.dtype in (torch.bfloat16, torch.float16):
                setattr(module, name, buffer.float())
