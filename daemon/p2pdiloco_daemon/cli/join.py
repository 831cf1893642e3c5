"""`p2pdiloco join [INVITE]`: a node, in the foreground, until the run ends or Ctrl-C."""

import argparse
import asyncio
import glob
import os
import time
from contextlib import nullcontext
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.models.fit import Preferences
from p2pdiloco_bootstrap.invite import read_invite
from p2pdiloco_daemon.cli.directories import last_node, node_directory, remember_last_node
from p2pdiloco_daemon.cli.numbers import count_of
from p2pdiloco_daemon.cli.ports import STATUS_PORT, host_and_port, port_number, require_free
from p2pdiloco_daemon.own_task.consent import digest_prefix
from p2pdiloco_daemon.rollouts.backends import BACKENDS, TORCH, require_backend
from p2pdiloco_daemon.signals import add_supervisor_option
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "join",
        help="take part in a run",
        description="Runs a node that trains in the run of the INVITE until the run is finished "
        "or you press Ctrl-C (twice: stop at once). Without INVITE it goes on with the run joined "
        "last. It needs no account and no open port, and writes only into its directory. Its "
        "status page says what it is doing.",
    )
    parser.add_argument(
        "invite",
        nargs="?",
        metavar="INVITE",
        help="the line starting with p2pdiloco: that the run's owner sent",
    )
    parser.add_argument(
        "--dir",
        type=Path,
        help="directory of the node: its key and checkpoints (default: one per run under "
        "the person's data directory, which a later `join` without INVITE finds again)",
    )
    parser.add_argument(
        "--port",
        type=port_number,
        default=STATUS_PORT,
        help="port of the status page, on this machine only (default: %(default)s)",
    )
    parser.add_argument(
        "--listen",
        type=host_and_port,
        default=("0.0.0.0", 0),
        metavar="HOST:PORT",
        help="address for the other nodes (default: any address, any free port)",
    )
    parser.add_argument(
        "--stay",
        action="store_true",
        help="when the run is finished, go on serving the final model and the page until Ctrl-C",
    )
    parser.add_argument(
        "--via",
        action="append",
        default=[],
        type=str.strip,
        metavar="ADDRESS",
        help="also try this member, for when the peers of the invite are down; its status page "
        "and `p2pdiloco status` show its addresses; may be repeated",
    )
    parser.add_argument(
        "--attach",
        action="store_true",
        help="start no learner, and wait for a script that calls p2pdiloco.attach; such a script "
        "starts a node by itself, but this one outlives it",
    )
    # This abbreviated --attach before there was --allow-code.
    parser.add_argument("--a", dest="attach", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument(
        "--allow-code",
        type=digest_prefix,
        metavar="DIGEST",
        help="in a run whose rewards are its owner's Python code: agree to run the file with this "
        "SHA-256, of which the first 12 digits suffice; is remembered (default: ask on a terminal)",
    )
    _add_serving_options(parser)
    _add_device_options(parser)
    _add_file_options(parser)
    _add_fit_options(parser)
    add_supervisor_option(parser)
    parser.set_defaults(run=run)


def _add_serving_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("generating text")
    group.add_argument(
        "--rollouts",
        action="store_true",
        help="answer OpenAI's API (/v1/chat/completions, /v1/completions) on the port of the "
        "status page, and of the other nodes, "
        "with the model as it is trained (takes memory for a second copy, as every node of a run "
        "that learns from rollouts does in any case)",
    )
    group.add_argument(
        "--rollout-backend",
        choices=BACKENDS,
        default=TORCH,
        help="what generates: p2pdiloco's own engine, or vLLM, which needs `python -m pip install "
        "'vllm>=0.32,<0.34'`; the tokens are the same (default: %(default)s)",
    )
    group.add_argument(
        "--pacing-target",
        type=float,
        metavar="SECONDS",
        help="with --rollouts, in a run with calibrated pacing: the time per token above which a "
        "completion is late (default: twice the median of those that met no merge)",
    )


def _add_device_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("devices")
    group.add_argument(
        "--device",
        default="auto",
        help="where to train: auto, cpu, cuda, cuda:1, mps (default: auto, the fastest there is)",
    )
    # These abbreviated --device before there was --devices.
    group.add_argument(
        *("--de", "--dev", "--devi", "--devic"),
        dest="device",
        default=argparse.SUPPRESS,
        help=argparse.SUPPRESS,
    )
    group.add_argument(
        "--devices",
        metavar="LIST",
        help="train on several GPUs as one learner: cuda:0,cuda:1, or a count, or all; cpu,cpu "
        "tries it without a GPU",
    )
    group.add_argument(
        "--shard",
        action="store_true",
        help="with --devices: hold a part of the model on each device (FSDP2), so that a larger "
        "one fits (default: all of it on each, which is faster)",
    )
    group.add_argument(
        "--threads",
        type=count_of("threads"),
        default=1,
        help="CPU threads to train with, for each of --devices (default: 1)",
    )


def _add_file_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("files on this machine")
    group.add_argument(
        "--data",
        action="append",
        metavar="PATH",
        help="in a run whose members bring their own data: a file, folder or quoted pattern to "
        "train on; may be repeated, and is remembered. The files never leave this machine, but "
        "what the model learns from them does",
    )
    group.add_argument(
        "--base",
        metavar="FOLDER",
        help="in a run with an adapter: your copy of the pretrained model, which is checked by "
        "digest and never changed (default: the hub's cache, else the hub, else other peers)",
    )


def _add_fit_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("memory and speed (default: the fastest way that fits)")
    group.add_argument(
        "--precision",
        choices=("auto", "float32", "bf16", "4bit"),
        default="auto",
        help="of the computation and of a frozen base; 4bit needs a run with an adapter, and "
        "`python -m pip install bitsandbytes`",
    )
    group.add_argument(
        "--micro-batch",
        type=count_of("examples"),
        metavar="N",
        help="examples to compute at once; fewer take less memory and give the same gradient",
    )
    group.add_argument(
        "--gradient-checkpointing",
        choices=("auto", "on", "off"),
        default="auto",
        help="compute activations again instead of keeping them: less memory, slower steps",
    )


def run(arguments: argparse.Namespace) -> int:
    require_backend(arguments.rollout_backend)
    _require_compatible_devices(arguments)
    preferences = _preferences(arguments)
    data = tuple(map(_data_path, arguments.data or ()))
    base = None if arguments.base is None else _base_folder(arguments.base)
    directory = _directory(arguments.invite, arguments.dir)
    require_free("127.0.0.1", arguments.port, "--port")
    host, port = arguments.listen
    require_free(host, port, "--listen")
    if arguments.dir is None:
        remember_last_node(directory)

    # torch reads these once, on import, and children are forked after that.
    os.environ.update(OMP_NUM_THREADS=str(arguments.threads), GOMP_SPINCOUNT="0")

    # imported late: hivemind and torch take seconds, and a wrong invite should be told at once
    from p2pdiloco_daemon.app import run_node
    from p2pdiloco_daemon.children.forkserver import running_forkserver
    from p2pdiloco_daemon.options import NodeOptions

    with nullcontext() if arguments.attach else running_forkserver() as forkserver:
        device, *more_devices = _devices(arguments)
        options = NodeOptions(
            directory=directory,
            invite=arguments.invite,
            via=tuple(arguments.via),
            status_port=arguments.port,
            listen=(host, port),
            device=device,
            more_devices=tuple(more_devices),
            is_sharded=arguments.shard,
            threads=arguments.threads,
            attaches=arguments.attach,
            rollouts=arguments.rollouts,
            rollout_backend=arguments.rollout_backend,
            supervisor_fd=arguments.supervisor_fd,
            forkserver=forkserver,
            preferences=preferences,
            data=data,
            base=base,
            allowed_code=arguments.allow_code,
            pacing_target_s=arguments.pacing_target,
            stays=arguments.stay,
            say=partial(print, flush=True),
        )
        asyncio.run(run_node(options))
    return 0


def _require_compatible_devices(arguments: argparse.Namespace) -> None:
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


def _devices(arguments: argparse.Namespace) -> tuple[str, ...]:
    """Call it after the forkserver is forked: a fork cannot use CUDA once its parent has."""
    from p2pdiloco_daemon.learner.device import choose_device, choose_devices, count_gpus

    if arguments.devices is None:
        return (choose_device(arguments.device),)
    devices = choose_devices(arguments.devices, count_gpus())
    if arguments.shard and len(devices) == 1:
        raise UserError(f"--shard needs two devices or more, but --devices gives only {devices[0]}")
    return devices


def _preferences(arguments: argparse.Namespace) -> Preferences:
    if arguments.precision == "4bit" and arguments.rollouts:
        raise UserError("--rollouts cannot generate with --precision 4bit; leave out one of them")
    if arguments.precision == "4bit" and find_spec("bitsandbytes") is None:
        raise UserError(
            "--precision 4bit needs bitsandbytes, which is not installed: "
            "python -m pip install bitsandbytes"
        )
    return Preferences(
        precision=None if arguments.precision == "auto" else arguments.precision,
        micro_batch_size=arguments.micro_batch,
        gradient_checkpointing={"on": True, "off": False}.get(arguments.gradient_checkpointing),
    )


def _data_path(name: str) -> str:
    """Makes it absolute, because a later `join` may be started in another directory."""
    path = os.path.expanduser(name)
    if os.path.exists(path):
        return str(Path(path).absolute())
    if any(glob.iglob(path, recursive=True)):
        return os.path.join(glob.escape(os.getcwd()), path)
    raise UserError(f"--data {name}: there is no such file or folder")


def _base_folder(name: str) -> Path:
    path = os.path.expanduser(name)
    if not os.path.isdir(path):
        raise UserError(f"--base {name}: there is no such folder; name one with the model's files")
    return Path(path).absolute()


def _directory(invite: str | None, chosen: Path | None) -> Path:
    if invite is None:
        directory = chosen or last_node()
        if not directory.is_dir():
            raise UserError(
                f"there is no node in {directory}; give its invite: p2pdiloco join INVITE --dir ..."
            )
        return directory
    parsed = read_invite(invite)
    directory = chosen or node_directory(parsed.run_id)
    if not os.path.exists(directory / JOIN_FILE):
        parsed.require_unexpired(time.time())
    return directory
