"""Refuses the `JoinOptions` that cannot work, and turns the others into `NodeOptions`."""

import glob
import os
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.models.memory.fit import Preferences
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.network.ports import announced_addresses
from p2pdiloco_daemon.storage.node_directory import joined_run
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.terminal import say
from p2pdiloco_daemon.training.node_options import NodeOptions
from p2pdiloco_daemon.training.rollout_backends import TORCH


def node_options(
    options: JoinOptions, forkserver: Forkserver | None, devices: Sequence[str]
) -> NodeOptions:
    """Returns the options of the running node. The first of `devices` is the main one."""
    from p2pdiloco_daemon.training.learner.device import idle_gpus

    require_precision(options)
    device, *more_devices = devices
    is_chosen = options.device != "auto" or options.devices or options.attach
    return NodeOptions(
        directory=options.directory,
        via=options.via,
        listen=options.listen,
        announced=announced_addresses(options.announce),
        upnp=not options.no_upnp,
        tunnel=options.tunnel,
        device=device,
        more_devices=tuple(more_devices),
        idle_gpus=idle_gpus() if device == "cpu" and not is_chosen else (),
        is_sharded=options.shard,
        attaches=options.attach,
        rollouts=options.rollouts,
        rollout_backend=options.rollout_backend,
        supervisor_fd=options.supervisor_fd,
        forkserver=forkserver,
        preferences=fit_preferences(options),
        data=options.data,
        data_settings=options.set,
        base=None if options.base is None else base_folder(options.base),
        allowed_code=options.allow_code,
        pacing_target_s=options.pacing_target,
        stays=options.stay,
        hides_result=options.hide_result,
        wants_credit=options.credit,
        say=say,
    )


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
    node = NodeOptions(
        directory=options.directory,
        listen=options.listen,
        device=options.device,
        rollouts=options.rollouts,
        pacing_target_s=options.pacing_target,
    )
    node.require_suitable(signed.spec)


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


def fit_preferences(options: JoinOptions) -> Preferences:
    """Returns the user's choices on memory and speed."""
    has_package = find_spec("bitsandbytes") is not None
    return Preferences(
        precision=None if options.precision == "auto" else options.precision,
        micro_batch_size=options.micro_batch,
        gradient_checkpointing={"on": True, "off": False}.get(options.gradient_checkpointing),
        compiles=options.compile,
        may_quantize=has_package and not options.shard and options.rollout_backend == TORCH,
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
