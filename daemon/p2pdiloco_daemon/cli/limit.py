"""`p2pdiloco limit`: sets and shows how much of the machine and its link the node may use."""

import argparse
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import bytes_text
from p2pdiloco.limits.settings import NAMES
from p2pdiloco_daemon.cli.options.limit_flags import add_limit_flags
from p2pdiloco_daemon.cli.runs.node_client import (
    Target,
    add_target_options,
    exit_code,
    find_target,
    in_directory,
    send_request,
)
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.storage.local_runs import LocalPeer, Need, NoRunError, Purpose, choose_run
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY
from p2pdiloco_daemon.system.sensors import is_on_battery


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "limit",
        description="Changes the limits that are named, and shows all. They are in force within "
        "seconds and outlast a restart. A change of threads, memory or writes restarts the node. "
        "--dir may also name a bootstrap peer.",
    )
    add_target_options(parser)
    add_limit_flags(parser, takes_words=True)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    target = _find_limited(arguments.port, arguments.dir, arguments.wanted_run)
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


def _find_limited(port: int | None, directory: Path | None, wanted_run: str | None) -> Target:
    """Returns the run's node, or else its bootstrap peer."""
    try:
        return find_target(port, directory, wanted_run)
    except UserError as error:
        may_be_lone = directory is None and (wanted_run or isinstance(error, NoRunError))
        peer = _lone_bootstrap_peer(wanted_run) if may_be_lone else None
        if peer is None:
            raise
    return in_directory(peer.directory)


def _lone_bootstrap_peer(wanted_run: str | None) -> LocalPeer | None:
    with suppress(NoRunError):
        run = choose_run(wanted_run, Need.ANY, Purpose.CHANGE)
        if run.peer(Need.NODE) is None:
            run.announce()
            return run.peer(Need.BOOTSTRAP_PEER)
    return None
