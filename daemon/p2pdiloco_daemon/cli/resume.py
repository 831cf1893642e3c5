"""`p2pdiloco resume`: ends the node's current pause, or says why the node stays paused."""

import argparse

from p2pdiloco_daemon.cli.peers.node_client import (
    add_target_options,
    exit_code,
    find_target,
    send_request,
)
from p2pdiloco_daemon.limits.obstacles import OBSTACLES


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "resume",
        description="Ends the pause that the node shows. Outside its hours, it then runs until "
        "they next end; on battery, until it is next unplugged. A used-up traffic limit must be "
        "raised with `p2pdiloco limit`. A node that has lost all others trains on alone.",
    )
    add_target_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    target = find_target(arguments.port, arguments.dir, arguments.wanted_run)
    target, control = send_request(target, "resume", {})
    pause = control.pause
    if pause and pause.cause in OBSTACLES:
        print(f"The node cannot resume yet. {pause.sentence}")
    elif pause:
        print(f"That pause is over, but a limit holds. {pause.sentence}")
        if pause.cause in ("hours", "battery"):
            print("To run now all the same, resume again.")
    elif target.page is None:
        command = "train" if target.is_owners else "join"
        print(f"Not paused, but {target} is not running; start it with `p2pdiloco {command}`.")
    else:
        print("The node resumes.")
    return exit_code(control)
