"""Starts nodes whose learners stream a layer from RAM.

A tiny model is smaller than one block of the allocator, so no card is small enough to need that.
`tests/devices/test_offloading.py` has a node that chooses it.
"""

from contextlib import AbstractContextManager

from benchmarks.harness.launchers import Forked
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.patching import patched
from p2pdiloco_daemon.training.learner import fitting

LAUNCHER = Forked(within=f"{__name__}:streaming")
FIT = Fit("4bit", 1, gradient_checkpointing=True, offloads_activations=True, num_streamed_layers=1)


def streaming() -> AbstractContextManager[None]:
    return patched(fitting, "_plan", lambda *_: FIT)
