"""Reports the progress of loads and passes, so that the watchdog does not take them for a hang.

The hooks run on the host when work is queued, and so never wait for a GPU. The host cannot run far
ahead of a GPU that hangs, since the queue is bounded and each step ends by reading its loss.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch.nn.modules.module import register_module_forward_hook

from p2pdiloco.models.hardware.sharding import blocks_of
from p2pdiloco.models.loader import counting_tensors
from p2pdiloco_daemon.system.processes.watchdog import HEARTBEAT_S


@contextmanager
def heartbeats(beat: Callable[[], None]) -> Iterator[None]:
    """Calls `beat` every few seconds during the block, as long as loads or passes make progress.

    Enter it once around all compiled passes, because a new hook would have them compiled again.
    """
    beat_if_due = _throttled(beat)

    def in_backward(_gradients: object) -> None:
        beat_if_due()

    def after_module(_module: object, _inputs: object, output: object) -> None:
        # The compiler would trace the clock, and split the layer's graph there.
        if torch.compiler.is_compiling() or not beat_if_due():
            return
        # The backward pass calls no modules. It gets a hook at each output where a beat was due.
        if isinstance(output, torch.Tensor) and output.grad_fn:
            output.grad_fn.register_prehook(in_backward)

    with register_module_forward_hook(after_module), counting_tensors(lambda *_: beat_if_due()):
        yield


def beat_after_layers(model: torch.nn.Module, beat: Callable[[], None]) -> None:
    """Makes the model call `beat` every few seconds, as long as its passes make progress.

    This suits a process that generates, whose passes are too short for a hook on every module.
    """
    call_after_layers(model, _throttled(beat))


def call_after_layers(model: torch.nn.Module, call: Callable[[], object]) -> None:
    """Makes the model's forward and backward passes make a call at each layer."""

    def in_backward(_gradients: object) -> None:
        call()

    def after_layer(_layer: object, _inputs: object, output: object) -> None:
        call()
        hidden = output[0] if isinstance(output, tuple) else output
        if isinstance(hidden, torch.Tensor) and hidden.grad_fn:
            hidden.grad_fn.register_prehook(in_backward)

    for layer in blocks_of(model):
        layer.register_forward_hook(after_layer)


def _throttled(beat: Callable[[], None]) -> Callable[[], bool]:
    """Returns a function that calls `beat` if that is due, and returns whether it has.

    It never does so in a fork, such as another rank, whose messages would mix with ours.
    """
    pid = os.getpid()
    due_at = time.monotonic() + HEARTBEAT_S

    def beat_if_due() -> bool:
        nonlocal due_at
        if time.monotonic() < due_at or os.getpid() != pid:
            return False
        beat()
        due_at = time.monotonic() + HEARTBEAT_S
        return True

    return beat_if_due
