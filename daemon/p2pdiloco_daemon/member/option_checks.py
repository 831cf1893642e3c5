"""Refuses the `JoinOptions` that cannot work, and turns the others into `NodeOptions`."""

import glob
import math
import os
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.models.memory.fit import Preferences
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.network.ports import announced_addresses
from p2pdiloco_daemon.storage.node_directory import joined_run
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.compute_options import (
    ComputeOptions,
    RefusedOptionError,
    require_base_precision,
    require_servable,
)
from p2pdiloco_daemon.training.rollout_backends import TORCH


def node_options(
    options: JoinOptions, forkserver: Forkserver | None, devices: Sequence[str]
) -> NodeOptions:
    """Returns the options of the running node. The first of `devices` is the main one."""
    from p2pdiloco_daemon.training.learner.device import idle_gpus

    require_precision(options)
    is_chosen = options.device != "auto" or options.devices or options.attach
    return NodeOptions(
        flags=options,
        compute=compute_options(options).on(devices),
        announced=announced_addresses(options.announce),
        base=None if options.base is None else base_folder(options.base),
        idle_gpus=idle_gpus() if devices[0] == "cpu" and not is_chosen else (),
        forkserver=forkserver,
    )


def compute_options(options: JoinOptions) -> ComputeOptions:
    """Returns the user's choices on memory and speed, for devices that are yet to be chosen."""
    has_package = find_spec("bitsandbytes") is not None
    return ComputeOptions(
        shard=options.shard,
        attach=options.attach,
        serve=options.serve,
        rollout_backend=options.rollout_backend,
        preferences=Preferences(
            precision=None if options.precision == "auto" else options.precision,
            micro_batch_size=options.micro_batch,
            gradient_checkpointing={"on": True, "off": False}.get(options.gradient_checkpointing),
            compiles=options.compile,
            may_quantize=has_package and not options.shard and options.rollout_backend == TORCH,
        ),
    )


def require_suitable(options: NodeOptions, spec: RunSpec) -> None:
    """Raises UserError for an option that this run cannot honour."""
    flags = options.flags
    compute = options.compute
    if compute.more_devices and spec.traits.rolls_out:
        raise RefusedOptionError(
            f"the run {spec.name} learns from rollouts, which takes one device for each node; "
            "leave out --devices, and start a node on each with its own --device, --dir and "
            "--port"
        )
    if compute.preferences.compiles and (compute.attach or spec.traits.rolls_out):
        why = "a script compiles its own model"
        if not compute.attach:
            why = f"the run {spec.name} learns from rollouts, whose steps it cannot compile"
        raise RefusedOptionError(
            f"--compile is for the node's own learner, but {why}; leave it out"
        )
    if compute.serve:
        require_servable(spec)
    if flags.pacing_target is not None:
        _require_pacing_target(compute, flags.pacing_target, spec)
    if (flags.data or flags.set) and spec.data.source != "own":
        raise RefusedOptionError(
            f"the run {spec.name} trains on what its owner chose, so your data would not be "
            'used; leave out --data and its options, which need data.source = "own"'
        )
    if spec.adapter is None and (options.base or compute.preferences.precision == "4bit"):
        flag = "--base" if options.base else "--precision 4bit"
        raise RefusedOptionError(
            f"{flag} is for the frozen base under an adapter, but the run {spec.name} trains "
            f"all weights; leave out {flag}"
        )
    if spec.loads_in_4bit:
        require_base_precision(spec, compute.preferences.precision)
    elif spec.footprint and not compute.attach:
        _require_base(compute, spec, spec.footprint.base_is_4bit)


def require_peer_addresses(options: JoinOptions) -> None:
    """Raises UserError if a value of `--via` is not the address of a peer.

    The parser imports torch, so this check has to wait until the standby is over.
    """
    from p2pdiloco_bootstrap.membership.addresses import split_peer

    for address in options.via:
        split_peer(address)


def require_compatible_devices(options: JoinOptions) -> None:
    """Raises UserError if `--devices` or `--shard` contradicts another option."""
    if options.devices is None:
        if options.shard:
            raise UserError("--shard needs two devices or more, such as --devices cuda:0,cuda:1")
    elif options.device != "auto":
        raise UserError("--device and --devices both say where to train; leave out one of them")
    elif options.attach:
        raise UserError(
            "with --attach the script chooses its devices; leave out --devices, and start the "
            "script with torchrun"
        )
    elif options.shard and options.precision == "4bit":
        raise UserError("--shard cannot split a base in --precision 4bit; leave out one of them")


def require_valid_pacing_target(options: JoinOptions) -> None:
    """Raises UserError if the directory's run would refuse `--pacing-target`.

    A node that trains checks this by itself. One that only serves the final model does not, but it
    remembers the option, and would fail with it if the run resumed.
    """
    node_dir = joined_run(options.directory)
    signed = node_dir.spec() if node_dir else None
    if signed is None:
        return
    flags = JoinOptions(pacing_target=options.pacing_target)
    compute = ComputeOptions(serve=options.serve)
    require_suitable(NodeOptions(flags=flags, compute=compute), signed.spec)


def chosen_devices(options: JoinOptions) -> tuple[str, ...]:
    """Chooses the devices. Call this after the forkserver is forked, since CUDA breaks a fork."""
    from p2pdiloco_daemon.training.learner.device import (
        choose_device,
        choose_devices,
        count_gpus,
        warn_of_unused_cards,
    )

    if options.devices is None:
        device = choose_device(options.device)
        if options.device == "auto":
            warn_of_unused_cards(device)
        return (device,)
    devices = choose_devices(options.devices, count_gpus())
    if options.shard and len(devices) == 1:
        raise UserError(f"--shard needs two devices or more, but --devices gives only {devices[0]}")
    return devices


def require_precision(options: JoinOptions) -> None:
    """Raises UserError if the package that `--precision` needs is not installed."""
    if options.precision == "4bit" and find_spec("bitsandbytes") is None:
        raise UserError(
            "--precision 4bit needs bitsandbytes, which is not installed: "
            f"{install_command('bitsandbytes')}"
        )


def data_path(name: str) -> str:
    """Makes a path or glob pattern absolute, because a later `join` may start in another folder."""
    path = os.path.expanduser(name)
    if os.path.exists(path):
        return str(Path(path).absolute())
    if any(glob.iglob(path, recursive=True)):
        return os.path.join(glob.escape(os.getcwd()), path)
    raise UserError(f"--data {name}: there is no such file or folder")


def base_folder(name: str) -> Path:
    path = os.path.expanduser(name)
    if not os.path.isdir(path):
        raise UserError(f"--base {name}: there is no such folder; name one with the model's files")
    return Path(path).absolute()


def _require_base(compute: ComputeOptions, spec: RunSpec, is_4bit: bool) -> None:
    """Raises UserError if the node cannot load the run's frozen base in the chosen precision."""
    if not is_4bit:
        if spec.rl and compute.preferences.precision == "4bit":
            raise RefusedOptionError(
                f"--precision 4bit changes the base of the run {spec.name}, but all members "
                "must generate with the same one; take --precision bf16, or ask its owner "
                "for a run with rl.load_in_4bit = true"
            )
        return
    problem = f"the run {spec.name} has a 4-bit base"
    if find_spec("bitsandbytes") is None:
        raise UserError(f"{problem}, which needs bitsandbytes: {install_command('bitsandbytes')}")
    if compute.shard and compute.preferences.precision is None:
        raise RefusedOptionError(f"{problem}, which --shard cannot split; add --precision bf16")


def _require_pacing_target(compute: ComputeOptions, target_s: float, spec: RunSpec) -> None:
    if not 0 < target_s < math.inf:
        raise RefusedOptionError(
            f"--pacing-target must be a number of seconds above 0, such as 0.1, got {target_s}"
        )
    if not compute.serve:
        raise RefusedOptionError("--pacing-target is for the node's own completions; add --serve")
    if spec.sync.pacing != "calibrated":
        raise RefusedOptionError(
            f'--pacing-target is for runs with sync.pacing = "calibrated", but the run '
            f'{spec.name} has "{spec.sync.pacing}"; leave out --pacing-target'
        )
