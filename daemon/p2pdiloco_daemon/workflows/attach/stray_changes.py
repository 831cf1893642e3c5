"""Notices when trained weights change outside the steps that `attach` sees.

A few parameters are watched during the backward pass. The hooks are on tensors and not on modules,
because a tensor's hooks are neither pickled nor copied with the model.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from p2pdiloco.models.fragment_tensors import is_sharded
from p2pdiloco_daemon.workflows.attach.samples import few_of, sample_of

PASSES_MIN = 32
"""A step may have this many backward passes on changing weights, as in a line search."""

JUMP_SHARE = 0.1
"""A change of more than this share of a tensor's norm counts as a replacement. Clipping, or
swapping an average in and out, changes a tensor by less."""


@dataclass(slots=True)
class _Probe:
    """One watched parameter, with its last sample and version counter."""

    parameter: Tensor
    sample: Tensor
    version: int
    num_passes: int = 0
    """Backward passes since the last step."""
    check_at: int = PASSES_MIN
    """The number of passes at which to check next. A check waits for the device, so this number
    doubles until it exceeds any gradient accumulation."""
    is_retouched: bool = False
    """Whether the parameter was also written to after the previous step."""


class StrayChanges:
    """Reports two kinds of stray change, each at most once.

    `on_updates` is called if the weights are trained without any visible step, and `on_jump` if
    they are replaced between two steps.
    """

    def __init__(
        self, tensors: Iterable[Tensor], on_updates: Callable[[], None], on_jump: Callable[[], None]
    ) -> None:
        trained = [each for each in tensors if each.requires_grad and not is_sharded(each)]
        self._probes = [_Probe(each, sample_of(each), each._version) for each in few_of(trained)]
        self._unsaid = {"updates": on_updates, "jump": on_jump}
        self._hooks = [
            probe.parameter.register_post_accumulate_grad_hook(partial(self._after_pass, probe))  # type: ignore[no-untyped-call]
            for probe in self._probes
        ]

    def note_step(self) -> None:
        """Records an expected change of the weights."""
        for probe in self._probes:
            probe.version = probe.parameter._version
            probe.num_passes = 0

    def note_weights(self) -> None:
        """Takes new samples of the watched parameters."""
        for probe in self._probes:
            probe.sample = sample_of(probe.parameter)

    def stop(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _after_pass(self, probe: _Probe, parameter: Tensor) -> None:
        probe.num_passes += 1
        if probe.num_passes == 1:
            is_written = parameter._version != probe.version
            if is_written and not probe.is_retouched and _moved(probe) > JUMP_SHARE:
                self._report("jump")
            probe.is_retouched = is_written
        elif probe.num_passes == probe.check_at:
            probe.sample = sample_of(parameter)
        elif probe.num_passes == probe.check_at + 2:
            probe.check_at *= 2
            if _moved(probe) > 0:
                self._report("updates")

    def _report(self, kind: str) -> None:
        call = self._unsaid.pop(kind, None)
        if call:
            call()


def _moved(probe: _Probe) -> float:
    """Returns how far the parameter has moved from its sample, as a share of the sample's norm."""
    before = probe.sample.cpu().float()
    now = sample_of(probe.parameter).cpu().float()
    return float((now - before).norm() / before.norm()) if now.shape == before.shape else 1.0
