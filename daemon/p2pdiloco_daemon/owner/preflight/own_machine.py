"""Decides whether the owner's machine can train a run, and where it takes the check's test step.

The rule is that of `p2pdiloco.models.memory.capacity`, which a node applies when it joins.

If the owner has given no `data.sequence_length` and the run does not fit, the check chooses one. It
uses one `OwnMachine` for all its builds:

1. `require_fit` notes the shorter length, and raises `TooLong`. The run is built again with it.
2. `require_most_targets` refuses that build if it has cut off more than half of the target tokens.
3. After such a refusal or a failure, `keep_length` goes back to the draft's length for good.
"""

from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec

from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.fused_attention import prepare_attention
from p2pdiloco.models.memory.capacity import Capacity, has_adjustable_length, longest_sequence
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
from p2pdiloco_daemon.owner.preflight.launch import Hardware, OwnNode
from p2pdiloco_daemon.owner.preflight.model_placement import (
    ModelPlacement,
    NoRoom,
    devices_to_try,
    find_placement,
    free_bytes_on,
)
from p2pdiloco_daemon.owner.preflight.report import LengthFacts
from p2pdiloco_daemon.system.gpu_allocator import expand_segments
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.device import choose_devices, count_gpus
from p2pdiloco_daemon.training.learner.fitting import measure_device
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
        """Returns the longest trainable length up to `wanted`, or None if none fits.

        It leaves room for a separate bootstrap peer, unless no length would fit then.
        """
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
        # An owner without a GPU may rely on the other members, and so may an unattended command.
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


def _compute_options(hardware: Hardware) -> ComputeOptions:
    """Returns the options that decide the memory of the owner's node, or else of a default node."""
    may_quantize = find_spec("bitsandbytes") is not None
    defaults = Preferences(precision=hardware.precision, may_quantize=may_quantize)
    node = hardware.node or OwnNode(compute=ComputeOptions(preferences=defaults))
    if node.devices:
        return node.compute.on(choose_devices(node.devices, count_gpus()))
    return node.compute.on(devices_to_try(hardware.device)[:1])


def _fp16_as_bf16(precision: Precision) -> Precision:
    """Returns the precision as a `ModelPlacement` names it, which calls any 16-bit type bf16."""
    return "bf16" if precision == "fp16" else precision
