"""`p2pdiloco leave`: stops the node, which then stays stopped until the next `join`."""

import argparse
import time

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.peers.node_client import (
    ANSWER_S,
    RETRY_S,
    add_target_options,
    exit_code,
    find_target,
    send_request,
)
from p2pdiloco_daemon.storage.page_file import is_listening


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "leave",
        description="The node saves, tells its peers and exits. Nothing is deleted: "
        "`p2pdiloco export` still works, and `p2pdiloco join` resumes the run.",
    )
    add_target_options(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    target = find_target(arguments.port, arguments.dir, arguments.wanted_run)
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
