"""`p2pdiloco pause`, `resume`, `limit` and `leave`: control what the node uses, and when."""

import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Annotated

from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import bytes_text
from p2pdiloco.limits.settings import NAMES, WRITE_BYTES_PER_DAY_DEFAULT
from p2pdiloco.limits.times import read_instant
from p2pdiloco_daemon.cli.node_client import (
    ANSWER_S,
    RETRY_S,
    NodeChoice,
    exit_code,
    find_target,
    send_request,
)
from p2pdiloco_daemon.limits.obstacles import OBSTACLES
from p2pdiloco_daemon.options.flags import Operand
from p2pdiloco_daemon.options.shared import limit_flags
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.storage.page_file import is_listening
from p2pdiloco_daemon.system.sensors import is_on_battery


@dataclass(frozen=True, kw_only=True)
class PauseOptions(NodeChoice):
    until: Annotated[
        tuple[str, ...],
        Operand(
            "such as 2h, 1h30m, until 18:00 or until 6pm",
            metavar="WHEN",
            nargs="*",
            default_help="until `p2pdiloco resume`",
        ),
    ] = ()


def run_pause(options: PauseOptions) -> int:
    """Pauses the node, which saves, tells its peers and frees its memory.

    It then uses no network, and only serves its status page. The owner's node goes on serving the
    members. The pause outlasts a restart.

    Example: p2pdiloco pause until 18:00
    """
    until = " ".join(options.until) if options.until else None
    if until is not None:
        read_instant(until, time.time(), None)  # Report a mistake before looking for a node.
    target = find_target(options)
    target, control = send_request(target, "pause", {"until": until})
    print(control.pause.sentence if control.pause else "The pause is over already.")
    if target.page is None:
        print(f"This holds from the next start of {target}, which is not running.")
    return exit_code(control)


def run_resume(options: NodeChoice) -> int:
    """Ends the pause that the node shows.

    Outside its hours, it then runs until they next end; on battery, until it is next unplugged. A
    used-up traffic limit must be raised with `p2pdiloco limit`. A node that has lost all others
    trains on alone.

    Example: p2pdiloco resume
    """
    target = find_target(options)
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


@dataclass(frozen=True, kw_only=True)
class LimitOptions(NodeChoice):
    limits: Annotated[Mapping[str, str], limit_flags(NAMES, takes_words=True)] = field(
        default_factory=dict
    )


def run_limit(options: LimitOptions) -> int:
    """Changes the limits that are named, and shows all.

    They are in force within seconds and outlast a restart. A change of threads, memory or writes
    restarts the learner.

    Example: p2pdiloco limit --upload 5mbit --hours 22:00-07:00 --memory none
    """
    target = find_target(options)
    node, control = send_request(target, "limits", options.limits)
    print(f"Limits of {node}{'' if node.page else ', which is not running'}:")
    print("\n".join(_limit_rows(control)))
    if control.pause:
        print(control.pause.sentence)
    return exit_code(control)


def _limit_rows(control: Control) -> Iterator[str]:
    """Yields a line for each limit, with its default if it is not set."""
    limits = control.limits
    period = limits.traffic.rpartition("/")[2] if limits.traffic else "day"
    when = "today" if period == "day" else f"this {period}"
    defaults = {
        "threads": f"{control.threads} (default)",
        "on_battery": "yes",
        "writes": f"{bytes_text(WRITE_BYTES_PER_DAY_DEFAULT)}/day (default)",
    }
    notes = {"traffic": f" ({decimal(control.traffic_bytes)} used {when})"}
    if limits.on_battery and is_on_battery() is None:
        notes["on_battery"] = " (this machine reports no battery)"
    texts = asdict(limits)
    for name in NAMES:
        text = texts[name] or defaults.get(name, "none")
        yield f"  {name.replace('_', ' '):<12}{text}{notes.get(name, '')}"


def run_leave(options: NodeChoice) -> int:
    """Ends the node, which saves, tells its peers and exits.

    Nothing is deleted: `p2pdiloco export` still works, and `p2pdiloco join` resumes the run.

    Example: p2pdiloco leave
    """
    target = find_target(options)
    target, control = send_request(target, "leave", {})
    if target.is_owners:
        print(
            f"Left: {target} does not train until the next `p2pdiloco train`. As the owner's, it "
            "serves the members for as long as it runs."
        )
        return exit_code(control)
    if target.page:
        _wait_until_closed(target.page.port)
    print(f"Left: {target} keeps its files, and `p2pdiloco join` brings it back.")
    return exit_code(control)


def _wait_until_closed(port: int) -> None:
    """Waits until the status page's port is closed, which shows that the node has stopped.

    The node closes that port last, together with the lock on its directory.
    """
    deadline = time.monotonic() + ANSWER_S
    while time.monotonic() < deadline:
        if not is_listening(port):
            return
        time.sleep(RETRY_S)
    raise UserError(f"the node is still leaving after {ANSWER_S:.0f} s; look at its log")
