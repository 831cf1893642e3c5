"""Applies the rule of `p2pdiloco.models.memory.capacity` to the owner's machine, before signing."""

from dataclasses import replace
from importlib.util import find_spec

from p2pdiloco.errors import UserError
from p2pdiloco.models.memory.capacity import Capacity, has_adjustable_length, longest_sequence
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import Preferences
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.launch import Hardware, OwnNode
from p2pdiloco_daemon.owner.preflight.model_placement import devices_to_try, free_bytes_on
from p2pdiloco_daemon.owner.preflight.report import LengthFacts
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.device import choose_devices, count_gpus
from p2pdiloco_daemon.training.memory import resources
from p2pdiloco_daemon.training.memory.device_probe import learner_traits
from p2pdiloco_daemon.training.memory.estimates import DAEMON_FIXED_BYTES, daemon_bytes

EXTRAPOLATION_MAX = 8
"""The report names no length beyond this many times the longest example. Memory was measured at
that example's length, and short rows say little about the cost of attention in long ones."""


class TooLong(Exception):
    """Asks for the run to be built again with a shorter `data.sequence_length`."""

    def __init__(self, length: int) -> None:
        super().__init__(length)
        self.length = length


class OwnMachine:
    """This machine as the owner's node will find it. Create it before the check takes memory."""

    def __init__(self, hardware: Hardware) -> None:
        self._node = hardware.node
        self.options = _compute_options(hardware)
        gpu_bytes = {gpu: free_bytes_on(gpu) for gpu in resources.gpus_of(self.options)}
        limit_bytes = self._node.limit_bytes if self._node else None
        self.free = resources.free_memory(gpu_bytes, limit_bytes)
        self.num_cores = (self._node.num_threads if self._node else None) or usable_cores()
        """The cores that may prepare the data, for which the owner waits."""
        self.avoids_fp16 = False
        """Whether the model has overflowed fp16, so that a learner will do without it."""
        self._chosen_length: int | None = None
        self._keeps_length = False
        self._num_original_targets = 0

    def keep_length(self) -> None:
        """Gives up the chosen length, and treats that of the draft as if the owner had given it."""
        self._chosen_length = None
        self._keeps_length = True

    def require_most_targets(self, num_targets: int) -> None:
        """Notes a build's target tokens. Raises UserError if the chosen length has lost most."""
        if self._chosen_length is None:
            self._num_original_targets = num_targets
        elif 2 * num_targets < self._num_original_targets:
            raise UserError("most of the answers' text would be lost")

    def capacity(self, spec: RunSpec) -> Capacity:
        """Returns what the node can train, after probing its attention for the run's model."""
        devices = (self.options.device, *self.options.more_devices)
        traits = learner_traits(resources.ProbeRequest(devices, config_sizes(spec).head_size))
        if self.avoids_fp16:
            traits = traits.without_fp16()
        return replace(resources.capacity_of(self.options, self.free), traits=traits)

    def length_max(self, spec: RunSpec, wanted: int | None = None) -> int | None:
        """Returns `Capacity.length_max`, if possible with room for the bootstrap peer."""
        if wanted and self._chosen_length:
            wanted = min(wanted, self._chosen_length)
        alone = self.capacity(spec)
        host_bytes = self.free.host_bytes - DAEMON_FIXED_BYTES - daemon_bytes(spec)
        beside_peer = replace(alone, free=replace(self.free, host_bytes=host_bytes))
        return beside_peer.length_max(spec, wanted) or alone.length_max(spec, wanted)

    def require_fit(self, spec: RunSpec) -> list[str]:
        """Makes sure that the owner's node, if there is one, can train the run. Returns warnings.

        Raises TooLong if the length is ours to choose and a shorter one is needed, and UserError if
        the node would be refused.
        """
        node = self._node
        if node is None:
            return []
        capacity = self.capacity(spec)
        shortage = capacity.shortage(spec)
        length = None if self._keeps_length else self.length_max(spec)
        # Each build measures slightly different costs, so a choice stands while it fits.
        may_choose = node.chooses_length and (shortage or not self._chosen_length)
        if may_choose and length and length < longest_sequence(spec):
            self._chosen_length = length
            raise TooLong(length)
        if shortage is None:
            return []
        ways = ", ".join(resources.ways_to_fit(spec, self.options, capacity.traits, shortage))
        remedy = f"--max-length {length} fits" if length else "A smaller --model may fit"
        problem = f"{resources.shortage_text(shortage)}. {remedy}; or {ways}"
        if capacity.admits(spec):
            return [f"{resources.MAY_RUN_OUT}: {problem}"]
        # An owner without a GPU may rely on the other members, and so may a script.
        may_rely_on_others = self.options.device == "cpu" or node.is_unattended
        if may_rely_on_others and not node.is_required:
            return [f"only the other members will train: {problem}"]
        why = resources.why_not_in_ram(spec, self.options, capacity.traits, shortage)
        raise UserError(
            f"this machine cannot train: {problem}, or add --no-train to leave the training to the "
            f"other members{why}"
        )

    def length_facts(self, spec: RunSpec, positions: int | None) -> LengthFacts | None:
        """Returns the report's facts on the length. `positions` is the model's longest input."""
        if not has_adjustable_length(spec):
            return None
        longest = longest_sequence(spec)
        horizon = EXTRAPOLATION_MAX * longest
        trainable = self.length_max(spec, min(horizon, positions or horizon)) or 0
        if self.capacity(spec).shortage(spec) is None:
            trainable = max(trainable, longest)
        return LengthFacts(
            longest=longest,
            trainable=None if trainable == horizon else trainable,
            chosen=self._chosen_length,
        )


def _compute_options(hardware: Hardware) -> ComputeOptions:
    """Returns the options that decide the memory of the owner's node, or else of a default node."""
    may_quantize = find_spec("bitsandbytes") is not None
    defaults = Preferences(precision=hardware.precision, may_quantize=may_quantize)
    node = hardware.node or OwnNode(compute=ComputeOptions(preferences=defaults))
    if node.devices:
        return node.compute.on(choose_devices(node.devices, count_gpus()))
    return node.compute.on(devices_to_try(hardware.device)[:1])
