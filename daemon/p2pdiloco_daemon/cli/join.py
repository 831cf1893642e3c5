"""`p2pdiloco join [INVITE]`: runs a node until the run ends or the user presses Ctrl-C.

This module defines the flags, some of which `train` shares. Their defaults are those of
`JoinOptions`, and `member/process.py` runs the node.
"""

import argparse
import asyncio
import re
from collections.abc import Sequence
from dataclasses import replace

from p2pdiloco.export.ollama_rules import require_valid_name
from p2pdiloco_daemon.cli.options.directory import directory_path
from p2pdiloco_daemon.cli.options.forget import add_forget_option
from p2pdiloco_daemon.cli.options.limit_flags import add_limit_flags
from p2pdiloco_daemon.cli.options.network import (
    add_announce_option,
    add_tunnel_option,
    add_upnp_option,
)
from p2pdiloco_daemon.cli.options.reading_flags import add_reading_flags, add_setting
from p2pdiloco_daemon.cli.options.run_choice import add_run_choice
from p2pdiloco_daemon.member.delivery_lease import SERVE_HOURS
from p2pdiloco_daemon.member.options import CHECKPOINTING, PRECISIONS, JoinOptions, hours_to_serve
from p2pdiloco_daemon.network.ports import listen_host_and_port, port_number
from p2pdiloco_daemon.storage.directories import STATUS_PORT
from p2pdiloco_daemon.system.number_arguments import count_of, token_count
from p2pdiloco_daemon.system.processes.command import take_invite
from p2pdiloco_daemon.system.signals import add_supervisor_option
from p2pdiloco_daemon.system.terminal import add_json_option, add_verbose_option
from p2pdiloco_daemon.training.rollout_backends import BACKENDS, TORCH

PREFIX_DIGITS_MIN = 12
"""The fewest hex digits that identify the code, as in the short ids of git and Docker."""


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "join",
        description="Runs a node that trains in the run of the INVITE until the run is finished "
        "or you press Ctrl-C (twice: stop at once). Without INVITE it resumes the run joined "
        "last. It takes the options of its last start, unless you give others. It needs no account "
        "and no open port, and writes only into its directory. Its status page says what it is "
        "doing.",
    )
    _add_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    # Imported late, because the commands that only share these options do not need it.
    from p2pdiloco_daemon.member.process import run_join

    options = JoinOptions.parsed(vars(arguments))
    if options.supervisor_fd is not None:
        options = replace(options, invite=take_invite() or options.invite)
    if options.ollama is not None and options.handover_fd is None:
        _require_ollama(options)
    return run_join(options)


def _require_ollama(options: JoinOptions) -> None:
    """Refuses `--ollama` now if it could not work in the end. A service may start before Ollama."""
    # Imported late, because a paused node should hold little memory.
    from p2pdiloco_daemon.workflows.export.ollama import require_ollama

    assert options.ollama is not None
    require_valid_name(options.ollama)
    if options.supervisor_fd is None:
        asyncio.run(require_ollama())


def parse_options(words: Sequence[str]) -> JoinOptions:
    """Parses options of `join` that the user has given to another command. Exits at a mistake."""
    parser = argparse.ArgumentParser(prog="p2pdiloco join")
    _add_options(parser)
    return JoinOptions.parsed(vars(parser.parse_args(words)))


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "invite",
        nargs="?",
        metavar="INVITE",
        help="the line starting with p2pdiloco: that the run's owner sent",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--dir",
        type=directory_path,
        help="directory of the node: its key and checkpoints (default: one per run under "
        "your data directory, which a later `join` without INVITE finds again)",
    )
    add_run_choice(which, "the one joined last")
    add_forget_option(parser, JoinOptions)
    parser.add_argument(
        "--port",
        type=port_number,
        help=f"port of the status page, on this machine only (default: {STATUS_PORT}, or else a "
        "free one)",
    )
    parser.add_argument(
        "--unless-ended",
        action="store_true",
        help="exit at once if the node has left or its run is finished and the owner has the "
        "final model; for a start at login",
    )
    parser.add_argument(
        "--follow",
        action="store_true",
        help="when the run is finished, wait for the owner's next run that names you, and join it; "
        "your limits hold for each run, and --data, --allow-code and --credit only for this one",
    )
    parser.add_argument(
        "--stay",
        action="store_true",
        help="when the run is finished, keep serving the final model and the page until Ctrl-C",
    )
    parser.add_argument(
        "--ollama",
        metavar="NAME",
        help="when the run is finished, give its model to Ollama under this name, in the best type "
        "that fits this machine's card; is remembered until then",
    )
    parser.add_argument(
        "--serve-hours",
        type=hours_to_serve,
        metavar="HOURS",
        help="if the run finishes while its owner is away: serve the final model for at most this "
        f"long, in the background and without a learner; 0 does not (default: {SERVE_HOURS:g})",
    )
    # A finished node passes this to the process that serves its final model in the background.
    parser.add_argument("--serve-until", type=float, help=argparse.SUPPRESS)
    parser.add_argument(
        "--attach",
        action="store_true",
        help="start no learner, and wait for a script that calls p2pdiloco.attach; such a script "
        "starts a node by itself, but this one outlives it",
    )
    parser.add_argument(
        "--allow-code",
        type=digest_prefix,
        metavar="DIGEST",
        help="in a run whose rewards are its owner's Python code: agree to run the file with this "
        "SHA-256, of which the first 12 digits suffice; is remembered (default: ask on a terminal)",
    )
    add_verbose_option(parser)
    add_json_option(parser)
    _add_network_options(parser)
    add_limit_flags(parser)
    add_serving_options(parser)
    add_device_options(parser)
    _add_file_options(parser)
    _add_own_data_options(parser)
    add_fit_options(parser)
    add_supervisor_option(parser)
    parser.add_argument("--handover-fd", type=int, help=argparse.SUPPRESS)  # See `member.handover`.


def _add_network_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("among the other nodes")
    group.add_argument(
        "--listen",
        type=listen_host_and_port,
        metavar="HOST:PORT",
        help="address for the other nodes (default: every interface, IPv4 and IPv6, any free port)",
    )
    add_announce_option(group)
    add_upnp_option(group)
    add_tunnel_option(group)
    group.add_argument(
        "--name",
        help="what the other members see as this node's name; is remembered, and an empty one "
        "clears it (default: the name in the invite, or else the end of its id)",
    )
    group.add_argument(
        "--new-key",
        action="store_true",
        help="replace the node's key, once, after its directory was copied from a machine that "
        "still trains; it keeps its model and files, and needs INVITE in a run for members only",
    )
    group.add_argument(
        "--credit",
        action="store_true",
        help="agree that the exported model card lists that name; it may be published",
    )
    group.add_argument(
        "--via",
        action="append",
        default=[],
        type=str.strip,
        metavar="ADDRESS",
        help="also try this member, for when the peers of the invite are down; its status page "
        "and `p2pdiloco status` show the line for newcomers; may be repeated",
    )


def add_serving_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options for generating text and answering requests."""
    group = parser.add_argument_group("generating text")
    group.add_argument(
        "--rollouts",
        action="store_true",
        help="answer OpenAI's API (/v1/chat/completions, /v1/completions) on the port of the "
        "status page, and of the other nodes, with the newest merge, and show a chat box on the "
        "page (takes memory for a cache, and for a copy of the trained weights)",
    )
    group.add_argument(
        "--rollout-backend",
        choices=BACKENDS,
        help="inference engine: p2pdiloco's own, or vllm, which is installed separately and "
        f"takes only LoRA runs (default: {TORCH})",
    )
    group.add_argument(
        "--pacing-target",
        type=float,
        metavar="SECONDS",
        help="with --rollouts, in a run with calibrated pacing: the time per token above which a "
        "completion is late (default: twice the median of those that met no merge)",
    )


def add_device_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("devices")
    group.add_argument(
        "--device",
        help="where to train: auto, cpu, cuda, cuda:1, xpu, mps (default: auto, the GPU with the "
        "most free memory, if there is one)",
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
        help="with --devices: shard the model across them (FSDP2), so that a larger one fits "
        "(default: a replica on each, which is faster)",
    )


def _add_file_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("files on this machine")
    group.add_argument(
        "--base",
        metavar="FOLDER",
        help="in a run with an adapter: your copy of the pretrained model, which is checked by "
        "digest and never changed (default: the hub's cache, else the hub, else other peers)",
    )


def add_fit_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that trade speed for memory, so that the model fits the device."""
    group = parser.add_argument_group("memory and speed (default: the fastest way that fits)")
    group.add_argument(
        "--precision",
        choices=PRECISIONS,
        help="of training, of rollouts and of a frozen base; 4bit (QLoRA) needs an adapter, and "
        "is chosen where 16 bits do not fit",
    )
    group.add_argument(
        "--micro-batch",
        type=count_of("examples"),
        metavar="N",
        help="images or rows of text at once; fewer take less memory and give the same gradient",
    )
    group.add_argument(
        "--gradient-checkpointing",
        choices=CHECKPOINTING,
        help="recompute activations instead of keeping them: less memory, slower steps",
    )
    group.add_argument(
        "--compile",
        action="store_true",
        help="compile the model's layers with torch.compile: the first step takes up to minutes, "
        "and later ones may be faster; needs a C++ compiler",
    )


def digest_prefix(text: str) -> str:
    """Parses the value of `--allow-code` into lower-case hex digits."""
    digits = text.strip().lower().removeprefix("sha256:")
    if not re.fullmatch(rf"[0-9a-f]{{{PREFIX_DIGITS_MIN},64}}", digits):
        raise argparse.ArgumentTypeError(
            f"expected the SHA-256 of the run's code, or at least its first {PREFIX_DIGITS_MIN} "
            f"hex digits, got {text!r:.80}"
        )
    return digits


def _add_own_data_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("your own data")
    group.add_argument(
        "--data",
        action="append",
        metavar="PATH",
        help="in a run whose members bring their own data: a file, folder or quoted pattern to "
        "train on; may be repeated, and is remembered. The files never leave this machine, but "
        "what the model learns from them does",
    )
    group.add_argument(
        "--hide-result",
        action="store_true",
        help="do not tell the run's owner the loss and accuracy on your data; is remembered",
    )
    group = parser.add_argument_group("how it is read (remembered until the next --data)")
    add_reading_flags(group)
    add_setting(group, "max_tokens", "N", "take only the start of your data", token_count)
