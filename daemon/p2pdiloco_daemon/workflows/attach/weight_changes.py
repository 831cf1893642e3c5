"""Notices changes to a script's model that the run does not merge.

A change is detected cheaply, from a few sampled values of a tensor. The tensor's version counter is
not enough, because writes through `.data` do not increase it.

`StrayChanges` finds trained weights that change outside the steps that `attach` sees. It watches a
few parameters during the backward pass. The hooks are on tensors and not on modules, because a
tensor's hooks are neither pickled nor copied with the model. `Unmerged` finds tensors that the run
does not train. Both warn on rank 0.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pdiloco.errors import UserError
from p2pdiloco.models.attached import MatchedState, ModuleState, digest_of
from p2pdiloco.models.fragment_tensors import is_sharded, local_shard
from p2pdiloco_daemon.workflows.attach.script_steps import num_parameters, parameters_of

SAMPLE_VALUES = 64

PASSES_MIN = 32
"""A step may have this many backward passes on changing weights, as in a line search."""

JUMP_SHARE = 0.1
"""A change of more than this share of a tensor's norm counts as a replacement. Clipping, or
swapping an average in and out, changes a tensor by less."""

SCAN_SHARE_MAX = 0.002
"""The largest share of the script's time spent on scanning its model."""

REPEATS_MAX = 3
"""Each message is shown at most this many times, because a script may create a new optimizer for
every input that it optimizes."""

_ADDED = (
    "{names}: not in the model as it was attached, so what this script learns there is not merged; "
    "finish building the model before attach"
)
_OUTSIDE = (
    "an optimizer trains parameters outside the attached model (shapes {names}), and they are not "
    "merged; attach one module that holds them all, such as an nn.ModuleDict"
)
_UNFROZEN = "{names}: frozen in the run, so what this script learns there is not merged"
_CHANGED = (
    "{names}: changed by this script, but fixed in the run, so the change is neither merged nor "
    "exported; a floating-point buffer would be averaged"
)


class LastWeights:
    """Detects whether a model's trained parameters were changed or replaced since the last `note`.

    It compares the version counters of all parameters, and sampled values of a few.
    """

    def __init__(self, model: nn.Module) -> None:
        self._slots = [
            (module._parameters, name, each)
            for module in model.modules()
            for name, each in module.named_parameters(recurse=False)
            if each.requires_grad
        ]
        """For each trained parameter: its module's table, its name there, and the parameter."""
        self._sampled = _few_of([each for _, _, each in self._slots])
        self.note()

    def note(self) -> None:
        """Remembers the current weights as the reference for `have_changed`."""
        self._noted = self._versions()
        self._samples = [sample_of(each) for each in self._sampled]

    def have_changed(self) -> bool:
        pairs = zip(self._samples, map(sample_of, self._sampled), strict=True)
        are_same = all(torch.equal(before.cpu(), now.cpu()) for before, now in pairs)
        return not are_same or self._noted != self._versions()

    def _versions(self) -> list[int | None]:
        """Returns the version counters, with None for a parameter that was replaced by another.

        `load_state_dict(assign=True)` replaces parameters in that way.
        """
        return [p._version if table.get(name) is p else None for table, name, p in self._slots]


def sample_of(tensor: Tensor) -> Tensor:
    """Copies evenly spaced values from this rank's part of a tensor, on the tensor's device.

    The sample is empty unless the tensor is a plain, dense one.
    """
    local = local_shard(tensor)
    if type(local) is not Tensor or local.layout != torch.strided or local.is_quantized:
        return torch.empty(0)
    stride = local.numel() // SAMPLE_VALUES | 1  # an even one tends to stay in one column
    return local.reshape(-1)[::stride].clone(memory_format=torch.contiguous_format)


def fingerprints(tensors: Iterable[Tensor]) -> list[str]:
    """Returns a digest of a sample of each tensor. This waits for the device."""
    return [digest_of(each) if len(each) else "" for each in map(sample_of, tensors)]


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
        self._probes = [_Probe(each, sample_of(each), each._version) for each in _few_of(trained)]
        self._unsaid = {"updates": on_updates, "jump": on_jump}
        """The callbacks that have not been called yet."""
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
        """Checks a watched parameter after a backward pass.

        The first pass after a step looks for a jump: a large write since that step, unless the
        script also wrote after the step before. After many passes without a step, the parameter is
        sampled, and compared two passes later. If it has moved, the script updates it unseen.
        """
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


class Unmerged:
    """Finds changes that are not merged. Create it once the model holds the run's weights."""

    def __init__(self, model: nn.Module, state: MatchedState, say: Callable[[str], None]) -> None:
        self._model = model
        self._state = state
        self._say = say
        self._names_at_attach = set(ModuleState(model))
        # Batch normalization counts its batches, but by default reads the count nowhere.
        fixed = [name for name in state.fixed if not name.endswith("num_batches_tracked")]
        self._fixed = dict(zip(fixed, fingerprints(state[name] for name in fixed), strict=True))
        self._optimizers: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        """The number of parameters that each optimizer had when it was last checked."""
        self._told: set[int | str] = set()
        """The ids and the names of the tensors that have been reported."""
        self._num_said: Counter[str] = Counter()
        self._next_scan_at = 0.0

    def check_optimizer(self, optimizer: Optimizer, attached: Iterable[MatchedState]) -> None:
        """Warns if the optimizer trains parameters that no run merges.

        `attached` holds the states of all models in this process that take part in a run.
        """
        num = num_parameters(optimizer)
        if self._optimizers.get(optimizer) == num:
            return
        self._optimizers[optimizer] = num
        if self._num_said[_OUTSIDE] < REPEATS_MAX:
            self.scan(at_once=True)  # Parameters that are in the model are reported by name.
            known = self._told | {id(tensor) for state in attached for tensor in state.values()}
            outside = [
                p for p in parameters_of(optimizer) if p.requires_grad and id(p) not in known
            ]
            self._told.update(map(id, outside))
            self._tell(_OUTSIDE, [str(list(parameter.shape)) for parameter in outside])

    def scan(self, *, at_once: bool = False) -> None:
        """Scans the model for added, unfrozen or changed tensors, if a scan is due or `at_once`."""
        started = time.monotonic()
        if started < self._next_scan_at and not at_once:
            return
        state = self._state
        self._tell(_ADDED, self._added())
        self._tell(_UNFROZEN, self._take_fixed(lambda name: state[name].requires_grad))
        self._tell(_CHANGED, self._take_fixed(self._has_changed))
        self._next_scan_at = started + (time.monotonic() - started) / SCAN_SHARE_MAX

    def _has_changed(self, name: str) -> bool:
        return fingerprints([self._state[name]]) != [self._fixed[name]]

    def _take_fixed(self, applies: Callable[[str], bool]) -> list[str]:
        """Returns the fixed tensors' names for which `applies` is true, and stops watching them."""
        names = list(filter(applies, self._fixed))
        for name in names:
            del self._fixed[name]
        return names

    def _added(self) -> list[str]:
        """Returns the names of the tensors that were added to the model, each only once.

        FSDP2 swaps a module's parameter objects, so in a sharded model only new names count.
        """
        try:
            now = ModuleState(self._model)
        except UserError:  # as for a lazy module, until its first call
            return []
        known = {id(tensor) for tensor in self._state.values()}
        has_shards = any(map(is_sharded, self._state.values()))
        names = [
            name
            for name, tensor in now.items()
            if not (id(tensor) in known or name in self._told)
            and (name not in self._names_at_attach or (tensor.requires_grad and not has_shards))
        ]
        self._told.update(names, (id(now[name]) for name in names))
        return names

    def _tell(self, message: str, names: Sequence[str]) -> None:
        if names and self._num_said[message] < REPEATS_MAX:
            self._num_said[message] += 1
            more = f" and {len(names) - 2} more" if len(names) > 2 else ""
            self._say(message.format(names=", ".join(names[:2]) + more))


def _few_of(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Returns the first, middle and last of the matrices, or of all tensors if none is a matrix."""
    tensors = [each for each in tensors if each.ndim > 1] or tensors
    places = {0, len(tensors) // 2, len(tensors) - 1} if tensors else ()
    return [tensors[place] for place in sorted(places)]


def _moved(probe: _Probe) -> float:
    """Returns how far the parameter has moved from its sample, as a share of the sample's norm."""
    before = probe.sample.cpu().float()
    now = sample_of(probe.parameter).cpu().float()
    return float((now - before).norm() / before.norm()) if now.shape == before.shape else 1.0
