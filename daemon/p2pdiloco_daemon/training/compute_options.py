"""The options that decide a node's memory and speed, and the owner's checks of them."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from typing import Self

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.models.memory.fit import Precision, Preferences
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.training.rollout_backends import TORCH, why_not_vllm
from p2pdiloco_daemon.training.workload_needs import workload_needs


class RefusedOptionError(UserError):
    """The run cannot honour an option, which the node must therefore not remember."""


def require_servable(spec: RunSpec) -> None:
    """Raises UserError unless a node can answer requests with the run's model."""
    if spec.traits.takes_pictures:
        raise RefusedOptionError(
            f"--serve offers an API that takes no pictures, and the run {spec.name} learns from "
            "pictures; leave out --serve, and ask the export with `p2pdiloco sample --image`"
        )
    if not spec.traits.generates_text:
        raise RefusedOptionError(
            f"--serve generates text, which a node cannot do with the model of the run "
            f"{spec.name}; leave out --serve"
        )


def require_base_precision(spec: RunSpec, precision: Precision | None) -> None:
    """Raises UserError if the run has `rl.load_in_4bit`, and this machine would not follow it."""
    if not spec.loads_in_4bit:
        return
    rule = f"all members of the run {spec.name} hold its base in 4 bits (rl.load_in_4bit)"
    if precision not in (None, "4bit"):
        raise RefusedOptionError(
            f"{rule}, which rules out --precision {precision}; take --precision auto"
        )
    if find_spec("bitsandbytes") is None:
        raise UserError(f"{rule}, which needs bitsandbytes: {install_command('bitsandbytes')}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ComputeOptions:
    """Where and how a node's learner and rollout worker compute.

    The node, its learner and the owner's check of the memory all take this value whole. A field
    that stands for one flag of `join` has that flag's name.
    """

    device: str = "cpu"
    more_devices: tuple[str, ...] = ()
    """The devices of further ranks, which train with `device` as one learner."""
    shard: bool = False
    """Whether the model is sharded across the ranks."""
    attach: bool = False
    """Whether a script is the learner, and the node starts none."""
    serve: bool = False
    """Whether the node also serves completions. In an RL run it generates text in any case."""
    rollout_backend: str = TORCH
    preferences: Preferences = field(default_factory=Preferences)

    def on(self, devices: Sequence[str]) -> Self:
        """Returns these options for the chosen devices, of which the first is the main one."""
        return replace(self, device=devices[0], more_devices=tuple(devices[1:]))

    def worker(self, spec: RunSpec) -> str:
        """Returns the backend of the node's rollout worker; empty if it has none."""
        if not (self.serve or workload_needs(spec).has_worker):
            return ""
        return TORCH if why_not_vllm(spec) else self.rollout_backend
