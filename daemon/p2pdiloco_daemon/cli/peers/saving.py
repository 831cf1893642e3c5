"""Lets a command that reads a running peer's model get the newest one."""

import sys
from pathlib import Path

from p2pdiloco_daemon.storage.save_request import SaveRequest


def ask_to_save(node: Path) -> None:
    """Asks the peer in this directory, if it is running, to save its newest model, and waits."""
    request = SaveRequest(node)
    if request.is_possible:
        print("asking the running node to save its newest model ...", file=sys.stderr)
        if not request.ask():
            print("warning: it has not answered, and may hold a newer model", file=sys.stderr)
