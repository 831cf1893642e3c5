"""Lets the process that has tested a new run become the first learner, so the base is loaded once.

The owner's check of a run loads the model and takes a test step. As a learner, that process chooses
its fit and builds its trainer as any other does. It skips only the load, and only if that would
give the same model. `learner.supervision.preloader` is the daemon's end.

The learner loads the base anew in reinforcement learning, on several devices, after an overflow of
fp16, and if it needs another precision or other streamed layers than the test step had. So does
each learner after a pause or a crash.
"""

import os
import socket
import sys

from setproctitle import setproctitle
from transformers import PreTrainedModel

from p2pdiloco.models.hardware.accelerators import free_unused_memory
from p2pdiloco.models.memory.fit import Device, Fit
from p2pdiloco_daemon.system.libraries import trim_heap

_NUM_FDS = 3
"""The daemon sends a new stderr, and the learner's MEMORY_FD and THREADS_FD."""


class Preloaded:
    """A model that `Task.fitted_model` has built for `fit`, and that a trainer may have used."""

    def __init__(self, model: PreTrainedModel, fit: Fit, before: Device) -> None:
        """Turns off the gradient checkpointing of the test step.

        The weights that the step has changed do not matter, since the daemon installs every
        fragment in a new learner.
        """
        model.activation_checkpointing_disable()
        model.disable_input_require_grads()
        self.before = before
        """The device as it was before the model was loaded."""
        self._model: PreTrainedModel | None = model
        self._fit = fit

    def take(self, fit: Fit, device: str) -> PreTrainedModel | None:
        """Returns the model, only once. If `fit` needs another model, frees it and returns None."""
        model, self._model = self._model, None
        is_same = fit.precision == self._fit.precision
        if is_same and fit.num_streamed_layers == self._fit.num_streamed_layers:
            return model
        del model
        free_unused_memory(device)
        trim_heap()
        return None


def await_descriptors(control_fd: int, module: str) -> list[int] | None:
    """Waits until the daemon starts this process as `module`, and returns its file descriptors.

    Returns None if the daemon is gone.
    """
    with socket.socket(fileno=os.dup(control_fd)) as control:
        _, fds, _flags, _address = socket.recv_fds(control, 1, _NUM_FDS)
    if not fds:
        return None
    stderr_fd, *others = fds
    os.dup2(stderr_fd, 2)
    os.close(stderr_fd)
    setproctitle(f"{sys.executable} -m {module}")
    return [control_fd, *others]
