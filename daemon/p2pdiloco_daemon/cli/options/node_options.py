"""Converts the arguments of `join` into the node's options, and refuses those that cannot work."""

import argparse
import glob
import os
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.models.fit import Preferences
from p2pdiloco_daemon.cli.options.ports import announced_addresses
from p2pdiloco_daemon.limits.backends import TORCH
from p2pdiloco_daemon.limits.options import NodeOptions
from p2pdiloco_daemon.storage.node_directory import joined_run
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.terminal import say


def node_options(
    arguments: argparse.Namespace, forkserver: Forkserver | None, devices: Sequence[str]
) -> NodeOptions:
    """Converts the command line into the node's options. The first of `devices` is the main one."""
    from p2pdiloco_daemon.learner.device import idle_gpus

    device, *more_devices = devices
    is_chosen = arguments.device != "auto" or arguments.devices or arguments.attach
    return NodeOptions(
        directory=arguments.dir,
        via=tuple(arguments.via),
        listen=arguments.listen,
        announced=announced_addresses(arguments.announce),
        upnp=not arguments.no_upnp,
        tunnel=arguments.tunnel,
        device=device,
        more_devices=tuple(more_devices),
        idle_gpus=idle_gpus() if device == "cpu" and not is_chosen else (),
        is_sharded=arguments.shard,
        attaches=arguments.attach,
        rollouts=arguments.rollouts,
        rollout_backend=arguments.rollout_backend,
        supervisor_fd=arguments.supervisor_fd,
        forkserver=forkserver,
        preferences=fit_preferences(arguments),
        data=tuple(arguments.data or ()),
        base=None if arguments.base is None else base_folder(arguments.base),
        allowed_code=arguments.allow_code,
        pacing_target_s=arguments.pacing_target,
        stays=arguments.stay,
        wants_credit=arguments.credit,
        say=say,
    )


def require_compatible_devices(arguments: argparse.Namespace) -> None:
    """Raises UserError if `--devices` or `--shard` contradicts another option."""
    if arguments.devices is None:
        if arguments.shard:
            raise UserError("--shard needs two devices or more, such as --devices cuda:0,cuda:1")
    elif arguments.device != "auto":
        raise UserError("--device and --devices both say where to train; leave out one of them")
    elif arguments.attach:
        raise UserError(
            "with --attach the script chooses its devices; leave out --devices, and start the "
            "script with torchrun"
        )
    elif arguments.shard and arguments.precision == "4bit":
        raise UserError("--shard cannot split a base in --precision 4bit; leave out one of them")


def require_valid_pacing_target(arguments: argparse.Namespace) -> None:
    """Raises UserError if the directory's run would refuse `--pacing-target`.

    A node that trains checks this by itself. One that only serves the final model does not, but it
    remembers the option, and would fail with it if the run resumed.
    """
    node_dir = joined_run(arguments.dir)
    signed = node_dir.spec() if node_dir else None
    if signed is None:
        return
    options = NodeOptions(
        directory=arguments.dir,
        listen=arguments.listen,
        device=arguments.device,
        rollouts=arguments.rollouts,
        pacing_target_s=arguments.pacing_target,
    )
    options.require_suitable(signed.spec)


def chosen_devices(arguments: argparse.Namespace) -> tuple[str, ...]:
    """Chooses the devices. Call this after the forkserver is forked, since CUDA breaks a fork."""
    from p2pdiloco_daemon.learner.device import choose_device, choose_devices, count_gpus

    if arguments.devices is None:
        return (choose_device(arguments.device),)
    devices = choose_devices(arguments.devices, count_gpus())
    if arguments.shard and len(devices) == 1:
        raise UserError(f"--shard needs two devices or more, but --devices gives only {devices[0]}")
    return devices


def fit_preferences(arguments: argparse.Namespace) -> Preferences:
    """Returns the user's choices on memory and speed. Raises UserError if 4-bit is unavailable."""
    has_package = find_spec("bitsandbytes") is not None
    if arguments.precision == "4bit" and not has_package:
        raise UserError(
            "--precision 4bit needs bitsandbytes, which is not installed: "
            f"{install_command('bitsandbytes')}"
        )
    return Preferences(
        precision=None if arguments.precision == "auto" else arguments.precision,
        micro_batch_size=arguments.micro_batch,
        gradient_checkpointing={"on": True, "off": False}.get(arguments.gradient_checkpointing),
        compiles=arguments.compile,
        may_quantize=has_package and not arguments.shard and arguments.rollout_backend == TORCH,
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
