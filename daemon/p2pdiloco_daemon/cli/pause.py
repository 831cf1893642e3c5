"""`p2pdiloco pause [2h | until 18:00]`: pauses the node, which frees the machine for a while."""

import argparse
import time

from p2pdiloco.limits.times import read_instant
from p2pdiloco_daemon.cli.peers.node_client import (
    add_target_options,
    exit_code,
    find_target,
    send_request,
)


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "pause",
        description="The node saves, tells its peers and frees its memory. It then uses no "
        "network, and only serves its status page. The owner's node goes on serving the members. "
        "The pause outlasts a restart.",
    )
    parser.add_argument(
        "until",
        nargs="*",
        metavar="WHEN",
        help="a length such as 2h, 90min or 1h30m, or a time such as until 18:00 or until 6pm "
        "(default: until `p2pdiloco resume`)",
    )
    add_target_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    until = " ".join(arguments.until) if arguments.until else None
    if until is not None:
        read_instant(until, time.time(), None)  # Report a mistake before looking for a node.
    target = find_target(arguments.port, arguments.dir, arguments.wanted_run)
    target, control = send_request(target, "pause", {"until": until})
    print(control.pause.sentence if control.pause else "The pause is over already.")
    if target.page is None:
        print(f"This holds from the next start of {target}, which is not running.")
    return exit_code(control)
