"""Runs a `p2pdiloco` command under a supervisor, and carries the command's events to it.

A supervised command shuts down cleanly when the pipe of `--supervisor-fd` closes, which happens
however the supervisor ends. With `--events`, the command mixes what the supervisor must know into
its output, as a JSON text sequence (RFC 7464). The command calls `send_event`, and the supervisor's
`CommandOutput` separates those events from the lines.

An invite is a secret, so this module also keeps it off the command line and the process list.

Importing this module imports no third-party library, because `service.supervisor` uses it.
"""

import json
import logging
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

from p2pdiloco_daemon.system.output import write_output

CLI_MODULE = "p2pdiloco_daemon.cli.main"
EVENTS_FLAG = "--events"
_INVITE_VARIABLE = "P2PDILOCO_SUPERVISOR_INVITE"
"""Carries the invite to a supervised `join`. Any user of the machine can read a process's command
line, but not its environment."""
WHOLE_WARNING = "is_sent_whole"
"""A log record with this attribute is sent to a supervisor in full, and not just its first line."""
_RECORD_SEPARATOR = b"\x1e"
LINE_BYTES_MAX = 1 << 16
_EVENT_CHARACTERS_MAX = 5000
"""The most characters of an event's text, which is more than any invite has. They fit into a line
even if each is escaped as a surrogate pair."""

EventKind = Literal["invite", "staying", "warning", "error"]
"""What an event tells the supervisor:

    invite    a bootstrap peer is serving, and this is its invite
    staying   a bootstrap peer will keep running after its supervisor has ended
    warning   a warning was logged
    error     the command fails
"""

_sends_events = False

_SECRET = re.compile(r"p2pdiloco\W*(?:relay\W*)?(?::|%3A).*", re.IGNORECASE | re.DOTALL)
"""An invite or a ticket, however it was pasted or damaged, up to the end of its argument."""


class Event(NamedTuple):
    kind: EventKind
    text: str


def cli_command(*arguments: str) -> list[str]:
    """Returns the command line of `p2pdiloco ARGUMENTS` in this installation."""
    # With -P, a json.py in the working directory cannot shadow the standard library's.
    return [sys.executable, "-P", "-m", CLI_MODULE, *arguments]


def environment_with(invite: str | None) -> dict[str, str]:
    """Returns the environment for a command that gets `invite` from `take_invite`."""
    return {**os.environ, _INVITE_VARIABLE: invite} if invite else dict(os.environ)


def take_invite() -> str | None:
    """Returns the invite from the supervisor, and removes it so that no child inherits it."""
    return os.environ.pop(_INVITE_VARIABLE, None)


def enable_events(is_enabled: bool) -> None:
    global _sends_events
    _sends_events = is_enabled


def sends_events() -> bool:
    return _sends_events


def send_event(kind: EventKind, text: str = "") -> None:
    """Sends an event to the supervisor, if it has asked for events and is still there."""
    if _sends_events:
        record = json.dumps([kind, text[:_EVENT_CHARACTERS_MAX]]).encode()
        write_output(1, _RECORD_SEPARATOR + record + b"\n")


class WarningEvents(logging.Handler):
    """Sends the first line of each warning or error in the log as an event."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            with suppress(TypeError, ValueError):  # The log's own handler reports a bad format.
                text = record.getMessage()
                is_whole = hasattr(record, WHOLE_WARNING)
                send_event("warning", text if is_whole else text.partition("\n")[0])


class CommandOutput:
    """Passes the lines of a command's output to `on_line`, and its events to `on_event`."""

    def __init__(self, on_line: Callable[[str], None], on_event: Callable[[Event], None]) -> None:
        self.invite: str | None = None
        self.error: str | None = None
        self.last_line = "it said nothing"
        self._on_line = on_line
        self._on_event = on_event
        self._unfinished_line = b""

    def feed(self, data: bytes) -> None:
        """Takes the next bytes of the output."""
        pending = self._unfinished_line[-LINE_BYTES_MAX:] + data
        *lines, self._unfinished_line = pending.split(b"\n")
        for line in lines:
            self._take(line)

    def feed_eof(self) -> None:
        self._take(self._unfinished_line)

    def _take(self, line: bytes) -> None:
        text, event = _parse_line(line)
        if text and text != self.invite:  # The invite is a secret, which no log should have.
            self.last_line = text
            self._on_line(text)
        match event:
            case Event("invite", invite):
                self.invite = invite
            case Event("error", error):
                self.error = error
        if event:
            self._on_event(event)


class SupervisedCommand(CommandOutput):
    """Starts a command with the supervisor's pipe as its stdin. Starting it raises OSError.

    A thread reads the command's output, so `on_line` and `on_event` are called in that thread.
    """

    def __init__(
        self,
        command: Sequence[str],
        on_line: Callable[[str], None],
        on_event: Callable[[Event], None] = lambda event: None,
        *,
        has_own_session: bool = False,
        invite: str | None = None,
    ) -> None:
        super().__init__(on_line, on_event)
        self.process = subprocess.Popen(
            [*command, "--supervisor-fd=0", EVENTS_FLAG],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=0,
            start_new_session=has_own_session,
            env=environment_with(invite),
        )
        self._reader = threading.Thread(target=self._read, name="p2pdiloco daemon", daemon=True)
        self._reader.start()

    def release(self) -> None:
        """Closes the supervisor's pipe. The command leaves once no process holds that pipe open."""
        assert self.process.stdin
        self.process.stdin.close()

    def drain(self, timeout_s: float) -> None:
        """Waits for the end of the output, which a killed command's children may hold open."""
        self._reader.join(timeout_s)

    def _read(self) -> None:
        assert self.process.stdout
        with self.process.stdout as output:
            while data := output.read(LINE_BYTES_MAX):
                self.feed(data)
        self.feed_eof()
        self.process.wait()  # A bootstrap peer that has stayed has nobody else to reap it.


def hide_secrets(command: Sequence[str]) -> None:
    """Lists this process as `command` without its invites and relay tickets, if it has any.

    Every account can read the process list. An invite that the shell has split must have been
    joined into one argument.
    """
    shown = [_SECRET.sub("(hidden)", word) for word in command]
    if shown == list(command):
        return
    import setproctitle  # imported late: most commands have no secret

    name = setproctitle.getthreadtitle()  # `top` and `killall` know the process by this name.
    # A path may have bytes that are not UTF-8, which a title cannot hold.
    setproctitle.setproctitle(" ".join(shown).encode(errors="backslashreplace").decode())
    setproctitle.setthreadtitle(name)


def _parse_line(line: bytes) -> tuple[str, Event | None]:
    """Splits a line of output into its text and the event at its end, if it has one."""
    text, separator, record = line.rpartition(_RECORD_SEPARATOR)
    if separator:
        with suppress(ValueError, TypeError):
            return text.decode(errors="replace").rstrip(), Event(*json.loads(record))
    return line.decode(errors="replace").rstrip(), None
