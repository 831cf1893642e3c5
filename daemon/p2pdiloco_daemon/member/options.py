"""The options of `join`. Their flags and help texts are in `cli/join.py`."""

import argparse
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, ClassVar, Literal, Self, get_args

from p2pdiloco_bootstrap.membership.relay_urls import TunnelUse
from p2pdiloco_daemon.member.delivery_lease import SERVE_HOURS_MAX
from p2pdiloco_daemon.member.own_settings import checked_setting
from p2pdiloco_daemon.network.ports import announcement, host_and_port, port_number
from p2pdiloco_daemon.storage.directories import STATUS_PORT
from p2pdiloco_daemon.storage.local_runs import ID_DIGITS
from p2pdiloco_daemon.storage.peer_options import NOT_IN_ARGV, PeerOptions, Remembered, one_of
from p2pdiloco_daemon.system.number_arguments import count_of
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.supervision.preloader import Preloader
from p2pdiloco_daemon.training.rollout_backends import BACKENDS, TORCH

PrecisionChoice = Literal["auto", "float32", "bf16", "fp16", "4bit"]
PRECISIONS = get_args(PrecisionChoice)
CHECKPOINTING = ("auto", "on", "off")
TAG_START_CHARS_MAX = 70
"""Ollama takes 80 characters for a tag, of which the run's id needs the rest."""


def hours_to_serve(text: str) -> float:
    with suppress(ValueError):
        if 0 <= float(text) <= SERVE_HOURS_MAX:
            return float(text)
    raise argparse.ArgumentTypeError(f"expected 0 to {SERVE_HOURS_MAX} hours, got {text!r}")


def _address_text(address: tuple[str, int]) -> str:
    host, port = address
    return f"{host}:{port}"


def _absolute(folder: str) -> str:
    return str(Path(os.path.expanduser(folder)).absolute())


@dataclass(frozen=True, kw_only=True)
class JoinOptions(PeerOptions):
    """What `join` is asked to do. It becomes part of `NodeOptions` once the devices are known."""

    IS_NODE: ClassVar[bool] = True

    port: Annotated[int, Remembered(port_number, saves_default=True)] = STATUS_PORT
    listen: Annotated[tuple[str, int], Remembered(host_and_port, _address_text)] = ("0.0.0.0", 0)
    via: Annotated[tuple[str, ...], Remembered()] = ()
    stay: Annotated[bool, Remembered()] = False
    follow: Annotated[bool, Remembered(displaces=("stay", "attach"))] = False
    """It is saved only for `service install`. A `join` without it takes no new run."""
    attach: Annotated[bool, Remembered(displaces=("devices", "compile"))] = False
    rollouts: Annotated[bool, Remembered()] = False
    rollout_backend: Annotated[str, Remembered(one_of(BACKENDS))] = TORCH
    pacing_target: Annotated[float | None, Remembered(float, needs="rollouts")] = None
    device: Annotated[str, Remembered(displaces=("devices",))] = "auto"
    devices: Annotated[str | None, Remembered(displaces=("device", "attach"))] = None
    shard: Annotated[bool, Remembered(needs="devices")] = False
    base: Annotated[str | None, Remembered(write=_absolute)] = None
    precision: Annotated[PrecisionChoice, Remembered(one_of(PRECISIONS))] = "auto"
    micro_batch: Annotated[int | None, Remembered(count_of("examples"))] = None
    gradient_checkpointing: Annotated[str, Remembered(one_of(CHECKPOINTING))] = "auto"
    credit: Annotated[bool, Remembered()] = False
    announce: Annotated[tuple[str, ...], Remembered(announcement)] = ()
    compile: Annotated[bool, Remembered(displaces=("attach",))] = False
    serve_hours: Annotated[float | None, Remembered(hours_to_serve)] = None
    no_upnp: Annotated[bool, Remembered()] = False
    tunnel: Annotated[TunnelUse, Remembered(one_of(get_args(TunnelUse)))] = "auto"
    ollama: Annotated[str | None, Remembered()] = None
    hide_result: Annotated[bool, Remembered()] = False
    set: Annotated[tuple[str, ...], Remembered(checked_setting)] = ()
    """How the member's own data is read. Flags such as `--prompt-column` add to it."""

    # The node keeps these in other files of its directory.
    name: str | None = None
    data: tuple[str, ...] = ()
    allow_code: str | None = None
    limits: Mapping[str, str] = field(default_factory=dict)
    """The text of each limit that is given, by the limit's name."""

    # These hold for one start.
    invite: Annotated[str | None, NOT_IN_ARGV] = field(default=None, repr=False)
    wanted_run: Annotated[str | None, NOT_IN_ARGV] = None
    """The value of `--run`. Another process is given the chosen directory instead."""
    new_key: bool = False
    unless_ended: bool = False
    verbose: bool = False
    json: bool = False
    serve_until: float | None = None
    handover_fd: int | None = None

    @property
    def is_service(self) -> bool:
        """Whether the service has started this node, which it does with `--unless-ended`."""
        return self.unless_ended

    def name_in_ollama(self, run_name: str, run_id: str) -> str:
        """Returns the name of `--ollama`. With `--follow`, the run's name and id join its tag."""
        assert self.ollama
        if not self.follow:
            return self.ollama
        folder, slash, last = self.ollama.rpartition("/")
        model, _, tag = last.partition(":")
        start = "-".join(filter(None, (tag, run_name)))[:TAG_START_CHARS_MAX]
        return f"{folder}{slash}{model}:{start}-{run_id[:ID_DIGITS]}"

    def merged(self, earlier: Self) -> Self:
        """Also drops the settings for the earlier data, if `--data` is given again."""
        earlier = replace(earlier, follow=False)
        return super().merged(replace(earlier, set=()) if self.data else earlier)

    def for_successor(self) -> Self:
        """Returns the options for the next process in a handover, less those that are applied."""
        return replace(self, name=None, limits={}, forget=(), new_key=False, handover_fd=None)

    def for_next_run(self, directory: Path) -> Self:
        """Returns the options for the owner's next run, less those that were given for this one."""
        of_this_run = ("invite", "wanted_run", "data", "set", "allow_code", "credit", "base", "via")
        defaults = {name: getattr(type(self), name) for name in of_this_run}
        given = self.given.difference(of_this_run)
        return replace(self.for_successor(), dir=directory, given=given, **defaults)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """The flags of a running node, and what is derived from them."""

    flags: JoinOptions
    compute: ComputeOptions = field(default_factory=ComputeOptions)
    announced: tuple[str, ...] = ()
    """The multiaddrs of `--announce`."""
    base: Path | None = None
    """The folder of `--base`, which is known to exist."""
    idle_gpus: tuple[str, ...] = ()
    """Why the node has taken the CPU although the machine has a GPU."""
    forkserver: Forkserver | None = None
    """The forkserver that starts learners and rollout workers quickly, if there is one."""
    preloader: Preloader = field(default_factory=Preloader, compare=False)
    """Under `train`, the check's process waits here to become the first learner."""

    @property
    def directory(self) -> Path:
        return self.flags.directory
