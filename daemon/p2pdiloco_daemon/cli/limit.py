"""`p2pdiloco limit`: sets and shows how much of the machine and its link the node may use."""

import argparse
from collections.abc import Iterator
from dataclasses import asdict

from rich.filesize import decimal

from p2pdiloco.limits.amounts import bytes_text
from p2pdiloco.limits.settings import NAMES
from p2pdiloco_daemon.cli.options.limit_flags import add_limit_flags
from p2pdiloco_daemon.cli.peers.node_client import (
    add_target_options,
    exit_code,
    find_target,
    send_request,
)
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY
from p2pdiloco_daemon.system.sensors import is_on_battery


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "limit",
        description="Changes the limits that are named, and shows all. They are in force within "
        "seconds and outlast a restart. A change of threads, memory or writes restarts the "
        "learner.",
    )
    add_target_options(parser)
    add_limit_flags(parser, takes_words=True)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    target = find_target(arguments.port, arguments.dir, arguments.wanted_run)
    node, control = send_request(target, "limits", arguments.limits)
    print(f"Limits of {node}{'' if node.page else ', which is not running'}:")
    print("\n".join(_rows(control)))
    if control.pause:
        print(control.pause.sentence)
    return exit_code(control)


def _rows(control: Control) -> Iterator[str]:
    """Yields a line for each limit, with its default if it is not set."""
    limits = control.limits
    period = limits.traffic.rpartition("/")[2] if limits.traffic else "day"
    when = "today" if period == "day" else f"this {period}"
    defaults = {
        "threads": f"{control.threads} (default)",
        "on_battery": "yes",
        "writes": f"{bytes_text(BYTES_PER_DAY)}/day (default)",
    }
    notes = {"traffic": f" ({decimal(control.traffic_bytes)} used {when})"}
    if limits.on_battery and is_on_battery() is None:
        notes["on_battery"] = " (this machine reports no battery)"
    texts = asdict(limits)
    for name in NAMES:
        text = texts[name] or defaults.get(name, "none")
        yield f"  {name.replace('_', ' '):<12}{text}{notes.get(name, '')}"
