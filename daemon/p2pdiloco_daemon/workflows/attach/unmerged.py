"""Warns a script, on rank 0, about changes that the run does not merge."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from weakref import WeakKeyDictionary

from torch import nn
from torch.optim import Optimizer

from p2pdiloco.errors import UserError
from p2pdiloco.models.attached.module_match import MatchedState
from p2pdiloco.models.attached.module_state import ModuleState
from p2pdiloco.models.fragment_tensors import is_sharded
from p2pdiloco_daemon.workflows.attach.optimizer_steps import num_parameters, parameters_of
from p2pdiloco_daemon.workflows.attach.samples import fingerprints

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


class Unmerged:
    """Finds changes that are not merged. Create it once the model holds the run's weights."""

    def __init__(self, model: nn.Module, state: MatchedState, say: Callable[[str], None]) -> None:
        self._model = model
        self._state = state
        self._say = say
        self._names_then = set(ModuleState(model))
        # Batch normalization counts its batches, but by default reads the count nowhere.
        fixed = [name for name in state.fixed if not name.endswith("num_batches_tracked")]
        self._fixed = dict(zip(fixed, fingerprints(state[name] for name in fixed), strict=True))
        self._optimizers: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._told: set[int | str] = set()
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
            self.scan(at_once=True)  # it has the names of those in the model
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
        """Returns the names of the tensors that were added to the model since it was attached.

        FSDP2 swaps a module's parameter objects, so in a sharded model only new names count.
        """
        try:
            now = ModuleState(self._model)
        except UserError:  # as for a lazy module, until its first call
            return []
        known = {id(tensor) for tensor in self._state.values()}
        swaps = any(map(is_sharded, self._state.values()))
        names = [
            name
            for name, tensor in now.items()
            if not (id(tensor) in known or name in self._told)
            and (name not in self._names_then or (tensor.requires_grad and not swaps))
        ]
        self._told.update(names, (id(now[name]) for name in names))
        return names

    def _tell(self, message: str, names: Sequence[str]) -> None:
        if names and self._num_said[message] < REPEATS_MAX:
            self._num_said[message] += 1
            more = f" and {len(names) - 2} more" if len(names) > 2 else ""
            self._say(message.format(names=", ".join(names[:2]) + more))
