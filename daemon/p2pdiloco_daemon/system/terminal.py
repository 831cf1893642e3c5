"""Decides what `train` and `join` print.

By default they print only warnings, and what a person needs in order to act. With `--verbose`,
under a supervisor, and in every other command, everything is printed. The log file gets everything
but what may quote the data.

Two unrelated kinds of event occur here. The user's `--json` asks for those of
docs/reference/events.md. Stdout then has only these, one JSON object per line, and all other output
goes to stderr; see `printing_events`. A supervisor's `--events` asks for those of
`processes/command.py`, whose `sends_events` therefore means that a supervisor reads our output.
"""

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout
from typing import Literal, TextIO

from p2pdiloco_daemon.system.log_file import write_to_log_file
from p2pdiloco_daemon.system.output import write_output
from p2pdiloco_daemon.system.private_text import redacted, unmarked
from p2pdiloco_daemon.system.processes.command import sends_events

_ESSENTIAL_KEY = "is_essential"
ESSENTIAL = {_ESSENTIAL_KEY: True}
"""The `extra` of a log record that brief output should show, although it is not a warning."""

REPORTED_CAUSE = "reported_cause"
"""A key for a warning's `extra`. Its value names the status `Cause` that the warning reports in
full, so that `ProblemLog` does not report it again."""

_is_brief = False

type EventName = Literal["invite", "progress", "result", "ollama", "error"]

_is_printing_events = False


class Detail(str):
    """A line that brief output leaves out."""


def choose_output(*, is_verbose: bool, is_supervised: bool = False) -> None:
    """Decides whether the command's output is brief.

    A supervised command prints everything, because its supervisor keeps or reads the output.
    """
    global _is_brief
    _is_brief = not is_verbose and not is_supervised


def is_brief() -> bool:
    return _is_brief


def is_essential(record: object) -> bool:
    return hasattr(record, _ESSENTIAL_KEY)


def say(text: str, *, brief: str | None = None, file: TextIO | None = None) -> None:
    """Prints the text, and adds it to the log file.

    Brief output shows `brief` instead of the text, if that is given, and omits a `Detail`.
    """
    write_to_log_file(text)
    if not _is_brief:
        print(as_printed(text), file=file, flush=True)
    elif not isinstance(text, Detail):
        print(as_printed(brief or text), file=file, flush=True)


def as_printed(message: str) -> str:
    """Prepares a message for stdout or stderr.

    A supervisor logs what it reads, so it does not get the parts that may quote the data.
    """
    is_read_by_supervisor = sends_events()
    return redacted(message) if is_read_by_supervisor else unmarked(message)


def warn(text: str) -> None:
    """Prints a warning on stderr, and adds it to the log file."""
    say(f"warning: {text}", brief=warning_line(text), file=sys.stderr)


def warning_line(text: str) -> str:
    return f"{styled('warning', 'bold yellow')}: {text}"


def styled(text: str, style: str) -> str:
    """Returns the text in one of rich's styles, if stderr is a terminal that wants colours."""
    # These are imported late, so that commands that print no colours start sooner.
    from rich.console import Console
    from rich.style import Style

    console = Console(stderr=True)
    if console.no_color or console.color_system is None:
        return text
    return Style.parse(style).render(text)


@contextmanager
def printing_events(is_wanted: bool) -> Iterator[None]:
    """Turns on the events of `--json`, if wanted, and redirects `print` to stderr in the block.

    The events stay on after the block, so that an error which ends the command is printed as one.
    """
    global _is_printing_events
    _is_printing_events = is_wanted
    with redirect_stdout(sys.stderr) if is_wanted else nullcontext():
        yield


def is_printing_events() -> bool:
    return _is_printing_events


def print_event(event: EventName, **fields: object) -> None:
    """Prints the event if the command has `--json`. It never blocks a daemon."""
    if _is_printing_events:
        write_output(1, json.dumps({"event": event, **fields}).encode() + b"\n")
