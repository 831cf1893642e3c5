"""Prints the events of `train --json` and `join --json`, one JSON object per line of stdout.

All other output of such a command goes to stderr. docs/reference/events.md lists the events.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout
from typing import Literal

from p2pdiloco_daemon.system.output import write_output

type EventName = Literal["invite", "progress", "result", "ollama", "error"]

_is_printing = False


def add_json_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--json",
        action="store_true",
        help="print invites, the progress and the result as lines of JSON, and all else on stderr",
    )


@contextmanager
def printing_events(is_wanted: bool) -> Iterator[None]:
    """Keeps stdout for the events during the block. An error after it is still an event."""
    global _is_printing
    _is_printing = is_wanted
    with redirect_stdout(sys.stderr) if is_wanted else nullcontext():
        yield


def is_printing_events() -> bool:
    return _is_printing


def print_event(event: EventName, **fields: object) -> None:
    """Prints the event if the command was asked for events. It never blocks a daemon."""
    if _is_printing:
        write_output(1, json.dumps({"event": event, **fields}).encode() + b"\n")
