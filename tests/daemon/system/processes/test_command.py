"""The events that a supervisor gets from a real process."""

import sys

import pytest

from p2pdiloco_daemon.system.processes.command import Event, SupervisedCommand, send_event

EVENTS = """
from p2pdiloco_daemon.system.processes.command import enable_events, send_event
enable_events(True)
"""

LOGGING = """
import logging
from p2pdiloco_daemon.system.log import configure_logging

def say(when):
    for level in ("info", "warning", "error", "critical"):
        getattr(logging.getLogger("p2pdiloco"), level)(f"{level} {when}")

configure_logging()
say("before")
import p2pdiloco_bootstrap, hivemind
say("after")
"""


def run(program: str) -> tuple[SupervisedCommand, list[str], list[Event]]:
    lines: list[str] = []
    events: list[Event] = []
    python = [sys.executable, "-u", "-c", EVENTS + program]
    command = SupervisedCommand(python, lines.append, events.append)
    command._reader.join()
    command.release()
    return command, lines, events


@pytest.mark.exhaustive
def test_logged_warnings_are_events_with_and_without_hivemind() -> None:
    levels = ("warning", "error", "critical")
    texts = [f"{level} {when}" for when in ("before", "after") for level in levels]
    assert run(LOGGING)[2] == [Event("warning", text) for text in texts]


def test_the_invite_reaches_the_supervisor_but_not_its_log() -> None:
    command, lines, _ = run("send_event('invite', 'secret'); print('hello\\nsecret')")
    assert (command.invite, lines) == ("secret", ["hello"])


def test_an_error_of_several_lines_arrives_whole_even_amid_other_output() -> None:
    command, lines, _ = run("print('half', end=''); send_event('error', 'a\\nb'); print('\\x1e?')")
    assert (command.error, lines) == ("a\nb", ["half", "\x1e?"])


def test_a_command_in_a_terminal_prints_no_events(capfd: pytest.CaptureFixture[str]) -> None:
    send_event("error", "unasked")
    assert capfd.readouterr().out == ""
