"""The options of a node, and which of them a run allows."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.models.memory.fit import Precision, Preferences
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.relay_urls import TunnelUse
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.rollout_backends import TORCH, why_not_vllm
from p2pdiloco_daemon.training.workload_needs import workload_needs


class RefusedOptionError(UserError):
    """The run cannot honour an option, which the node must therefore not remember."""


def require_servable(spec: RunSpec) -> None:
    """Raises UserError unless a node can answer requests with the run's model."""
    if spec.traits.takes_pictures:
        raise RefusedOptionError(
            f"--rollouts serves an API that takes no pictures, and the run {spec.name} learns from "
            "pictures; leave out --rollouts, and ask the export with `p2pdiloco sample --image`"
        )
    if not spec.traits.generates_text:
        raise RefusedOptionError(
            f"--rollouts generates text, which a node cannot do with the model of the run "
            f"{spec.name}; leave out --rollouts"
        )


def require_base_precision(spec: RunSpec, precision: Precision | None) -> None:
    """Raises UserError if the run has `rl.load_in_4bit`, and this machine would not follow it."""
    if not spec.loads_in_4bit:
        return
    rule = f"all members of the run {spec.name} hold its base in 4 bits (rl.load_in_4bit)"
    if precision not in (None, "4bit"):
        raise RefusedOptionError(
            f"{rule}, and would refuse rollouts in --precision {precision}; take --precision auto"
        )
    if find_spec("bitsandbytes") is None:
        raise UserError(f"{rule}, which needs bitsandbytes: {install_command('bitsandbytes')}")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """The options of one `join`. Limits are in `controller`."""

    directory: Path
    listen: tuple[str, int]
    device: str
    more_devices: tuple[str, ...] = ()
    """The devices of further ranks, which train with `device` as one learner."""
    idle_gpus: tuple[str, ...] = ()
    """Why the node has taken the CPU although the machine has a GPU."""
    is_sharded: bool = False
    """Whether the model is sharded across the ranks."""
    attaches: bool = False
    """Whether a script is the learner, and the node starts none."""
    via: tuple[str, ...] = ()
    """Addresses of members to try, beside those of the invite."""
    announced: tuple[str, ...] = ()
    """See `HostOptions.announced`."""
    upnp: bool = True
    """Whether the node may open its port on the router by UPnP."""
    tunnel: TunnelUse = "auto"
    rollouts: bool = False
    """Whether the node also serves completions. In an RL run it generates text in any case."""
    rollout_backend: str = TORCH
    pacing_target_s: float | None = None
    """The seconds per token above which a completion is late; None derives it from the answers."""
    supervisor_fd: int | None = None
    """See `stop_signals`."""
    forkserver: Forkserver | None = None
    """The forkserver that starts learners and rollout workers quickly, if there is one."""
    preferences: Preferences = field(default_factory=Preferences)
    data: tuple[str, ...] = ()
    """The member's own data, as absolute paths or patterns."""
    data_settings: tuple[str, ...] = ()
    """How that data is read, as `data.KEY=VALUE`."""
    hides_result: bool = False
    """Whether the scores on that data are kept from the owner."""
    base: Path | None = None
    """A folder with the checkpoint that the run adapts."""
    allowed_code: str | None = None
    """The digest of the run's code that the user has agreed to run, or a prefix of that digest."""
    stays: bool = False
    """Whether to keep serving once the run is finished."""
    wants_credit: bool = False
    """Whether the user agrees to be named in the model card."""
    say: Callable[[str], None] = lambda _lines: None
    """A function that shows lines to the user."""

    def worker(self, spec: RunSpec) -> str:
        """Returns the backend of the node's rollout worker; empty if it has none."""
        if not (self.rollouts or workload_needs(spec).has_worker):
            return ""
        return TORCH if why_not_vllm(spec) else self.rollout_backend

    def require_suitable(self, spec: RunSpec) -> None:
        """Raises UserError for an option that this run cannot honour."""
        if self.more_devices and spec.traits.rolls_out:
            raise RefusedOptionError(
                f"the run {spec.name} learns from rollouts, which takes one device for each node; "
                "leave out --devices, and start a node on each with its own --device, --dir and "
                "--port"
            )
        if self.preferences.compiles and (self.attaches or spec.traits.rolls_out):
            why = "a script compiles its own model"
            if not self.attaches:
                why = f"the run {spec.name} learns from rollouts, whose steps it cannot compile"
            raise RefusedOptionError(
                f"--compile is for the node's own learner, but {why}; leave it out"
            )
        if self.rollouts:
            require_servable(spec)
        if self.pacing_target_s is not None:
            self._require_pacing_target(self.pacing_target_s, spec)
        if (self.data or self.data_settings) and spec.data.source != "own":
            raise RefusedOptionError(
                f"the run {spec.name} trains on what its owner chose, so your data would not be "
                'used; leave out --data and its options, which need data.source = "own"'
            )
        if spec.adapter is None and (self.base or self.preferences.precision == "4bit"):
            flag = "--base" if self.base else "--precision 4bit"
            raise RefusedOptionError(
                f"{flag} is for the frozen base under an adapter, but the run {spec.name} trains "
                f"all weights; leave out {flag}"
            )
        if spec.loads_in_4bit:
            require_base_precision(spec, self.preferences.precision)
        elif spec.footprint and not self.attaches:
            self._require_base(spec, spec.footprint.base_is_4bit)

    def _require_base(self, spec: RunSpec, is_4bit: bool) -> None:
        """Raises UserError if this node cannot load the run's frozen base in the chosen
        precision."""
        if not is_4bit:
            if spec.rl and spec.rl.is_tolerant and self.preferences.precision == "4bit":
                raise RefusedOptionError(
                    f"--precision 4bit changes the base of the run {spec.name}, so other members "
                    "would refuse this node's rollouts; take --precision bf16, or ask its owner "
                    "for a run with rl.load_in_4bit = true"
                )
            return
        problem = f"the run {spec.name} has a 4-bit base"
        if find_spec("bitsandbytes") is None:
            raise UserError(
                f"{problem}, which needs bitsandbytes: {install_command('bitsandbytes')}"
            )
        if self.is_sharded and self.preferences.precision is None:
            raise RefusedOptionError(f"{problem}, which --shard cannot split; add --precision bf16")

    def _require_pacing_target(self, target_s: float, spec: RunSpec) -> None:
        if not 0 < target_s < math.inf:
            raise RefusedOptionError(
                f"--pacing-target must be a number of seconds above 0, such as 0.1, got {target_s}"
            )
        if not self.rollouts:
            raise RefusedOptionError(
                "--pacing-target is for the node's own completions; add --rollouts"
            )
        if spec.sync.pacing != "calibrated":
            raise RefusedOptionError(
                f'--pacing-target is for runs with sync.pacing = "calibrated", but the run '
                f'{spec.name} has "{spec.sync.pacing}"; leave out --pacing-target'
            )
