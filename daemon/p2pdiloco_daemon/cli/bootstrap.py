"""`p2pdiloco bootstrap FILE`: checks and signs a run's spec, and runs its bootstrap peer.

This module defines the flags, most of which `train` shares. Their defaults are those of
`BootstrapOptions`, and `owner/start.py` does the work.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.spec import WAIT_FOR_MAX
from p2pdiloco_daemon.cli.options.directory import directory_path
from p2pdiloco_daemon.cli.options.forget import add_forget_option
from p2pdiloco_daemon.cli.options.limit_flags import add_bootstrap_limit_flags
from p2pdiloco_daemon.cli.options.network import (
    add_announce_option,
    add_meeting_option,
    add_upnp_option,
)
from p2pdiloco_daemon.network.ports import host_without_port, port_number
from p2pdiloco_daemon.owner.bootstrap_peer.options import PAGE_PORT, PORT, BootstrapOptions
from p2pdiloco_daemon.owner.start import run_bootstrap
from p2pdiloco_daemon.system.number_arguments import count_of
from p2pdiloco_daemon.system.signals import add_supervisor_option
from p2pdiloco_daemon.upgrade.run_file import read_run_file


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "bootstrap",
        description="Starts the bootstrap peer, through which members find the run, and keeps it "
        "running until you press Ctrl-C. It prints the invite, and says which machines can reach "
        "this peer. Meanwhile it checks the run in FILE as `p2pdiloco check` does, and signs it "
        "with the owner's key beside FILE. The peer does not train: `p2pdiloco join` does. It "
        "follows the merges, and keeps the newest model for `p2pdiloco export`, and the best one "
        "if this machine can evaluate it. Members behind home routers meet at a relay (see "
        "--meet-at), and then continue without this peer.",
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="as `p2pdiloco new` wrote it")
    add_peer_options(parser)
    parser.add_argument(
        "--no-follow",
        action="store_true",
        help="for a small machine or link: keep no merged model, and have no status page",
    )
    add_bootstrap_limit_flags(parser)
    add_supervisor_option(parser)
    # A training script that starts its own run passes this. The peer then outlasts that script,
    # for as long as the run has members. The flag is ignored without `--supervisor-fd`.
    parser.add_argument("--outlast", action="store_true", help=argparse.SUPPRESS)
    parser.set_defaults(run=run)


def add_peer_options(parser: argparse.ArgumentParser, also_remembered: Sequence[str] = ()) -> None:
    """Adds the options of the bootstrap peer, which `bootstrap` and `train` share.

    `also_remembered` names the command's other options that `--forget` takes back.
    """
    group = parser.add_argument_group("the bootstrap peer")
    _add_run_options(group)
    add_forget_option(group, BootstrapOptions, also_remembered)
    _add_network_options(parser.add_argument_group("how the members reach this machine"))


def _add_run_options(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--wait-for",
        type=count_of("members", WAIT_FOR_MAX),
        metavar="N",
        help="hold the first step until N machines are ready, yours included if it trains; "
        "`p2pdiloco start` starts without the missing ones (default: each starts when it is ready)",
    )
    parser.add_argument(
        "--continue-from",
        type=directory_path,
        metavar="FOLDER",
        help="after an update of p2pdiloco: go on from the model of a member who was ahead, whose "
        "`join` has named this folder",
    )
    parser.add_argument(
        "--no-evaluate",
        action="store_true",
        help="do not evaluate the merged models, and so keep no best model",
    )
    parser.add_argument(
        "--patience",
        type=count_of("evaluations"),
        metavar="N",
        help="early stopping: end the run for good after N evaluations without a new best; "
        "evaluations count only if they are at least 5%% of the run apart and have enough "
        "examples to rule out a gain, so that noise cannot end it (default: train to the end)",
    )
    parser.add_argument(
        "--dir",
        type=directory_path,
        help="directory of the peer: its key, first weights and data (default: one per run "
        "under your data directory)",
    )
    parser.add_argument(
        "--status-port",
        type=port_number,
        metavar="PORT",
        help=f"port of the status page on 127.0.0.1 (default: {PAGE_PORT}, or else a free one)",
    )


def _add_network_options(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--listen",
        type=host_without_port,
        metavar="HOST",
        help="IP address to be reached at (default: all of this machine's, IPv4 and IPv6)",
    )
    parser.add_argument(
        "--port",
        type=port_number,
        help="port for the other nodes, for TCP and UDP; it need not be open to the outside if "
        f"they meet at a relay (default: {PORT}, or the next that is free)",
    )
    add_meeting_option(parser)
    add_announce_option(parser)
    add_upnp_option(parser)
    parser.add_argument(
        "--relay",
        action="append",
        default=[],
        metavar="TICKET",
        help="be reached through a relay, for when nobody can dial this machine: the line that "
        "`p2pdiloco relay` prints on a machine that can be dialed; may be repeated",
    )


def run(arguments: argparse.Namespace) -> int:
    options = BootstrapOptions.parsed(vars(arguments))
    run_bootstrap(arguments.file, read_run_file(arguments.file), options)
    return 0
