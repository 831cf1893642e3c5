"""Starts and stops a script's daemons, which notice when the script ends for any reason."""

import logging
import re
import subprocess
import threading
import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.system.private_text import unmarked
from p2pdiloco_daemon.system.processes.command import Event, SupervisedCommand, cli_command

LEAVE_S = 10.0
"""A daemon promises to exit within this time after it is asked to."""

WARNINGS_MAX = 20
"""The most kinds of warning that a script's user sees. The status page lists all current ones."""

_POLL_S = 0.05
_DRAIN_S = 0.1
_USAGE_ERROR = 2

logger = logging.getLogger("p2pdiloco.daemon")


class OwnDaemon:
    """A daemon that this script has started with `p2pdiloco ARGUMENTS`.

    Its output goes to the logger `p2pdiloco.daemon` at level DEBUG. The daemon runs in its own
    session, so Ctrl-C in the terminal does not reach it.
    """

    def __init__(self, arguments: Sequence[str], invite: str | None = None) -> None:
        self._name = arguments[0]
        self._stays = threading.Event()
        self._warnings: deque[str] = deque()
        self._kinds_warned: set[str] = set()
        command = cli_command(*arguments)
        log = partial(logger.debug, "%s")
        try:
            self._command = SupervisedCommand(
                command, log, self._on_event, has_own_session=True, invite=invite
            )
        except OSError as error:
            raise UserError(f"`p2pdiloco {self._name}` cannot be started: {error}") from error
        self._process = self._command.process

    @property
    def invite(self) -> str | None:
        """The invite that a bootstrap peer reports once it is serving. Until then it is None."""
        return self._command.invite

    def why_ended(self) -> str | None:
        """Returns why the daemon has ended, or None while it is running."""
        code = self._process.poll()
        if code is None:
            return None
        self.release()
        if code <= 0:
            return f"it was killed by signal {-code}" if code else "it was stopped"
        self._command.drain(_DRAIN_S)
        error = self._command.error
        last_line = self._command.last_line
        if error is None and code != _USAGE_ERROR:
            return f"it ended with status {code}: {last_line}"
        reason = unmarked(error or last_line)  # argparse exits before there are events
        first, *others = reason.split("\n")
        hint = f" (flags go in {self._name}_options)" if " --" in f" {first}" else ""
        return "\n".join([first + hint, *others])

    def release(self) -> None:
        """Releases this process's hold on the daemon, which leaves once no process holds it."""
        self._command.release()

    def take_warnings(self) -> list[str]:
        """Returns the warnings since the last call, each kind only once."""
        return [self._warnings.popleft() for _ in range(len(self._warnings))]

    def ask_to_leave(self) -> None:
        """Sends SIGTERM, which unlike `release` reaches a daemon that is still importing."""
        self._process.terminate()

    def wait(self) -> None:
        """Waits for a daemon that is leaving, and kills it after `LEAVE_S`."""
        try:
            self._process.wait(LEAVE_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def let_go(self) -> int | None:
        """Releases a bootstrap peer, and waits until it has exited or has said that it stays.

        Returns its pid if it stays for other members, and otherwise None.
        """
        self.release()
        deadline = time.monotonic() + LEAVE_S
        while self._process.poll() is None and time.monotonic() < deadline:
            if self._stays.wait(_POLL_S):
                return self._process.pid
        self.ask_to_leave()
        self.wait()
        return None

    def _on_event(self, event: Event) -> None:
        if event.kind == "staying":
            self._stays.set()
        elif event.kind == "warning":
            # Warnings that differ only in their numbers are of one kind.
            kind = re.sub(r"\S*\d\S*", "", event.text)
            if kind not in self._kinds_warned and len(self._kinds_warned) < WARNINGS_MAX:
                self._kinds_warned.add(kind)
                self._warnings.append(event.text)


def user_of(directory: Path) -> str | None:
    """Returns a sentence about the daemon that is using the directory, or None if there is none."""
    try:
        lock_directory(directory).close()
    except DirectoryInUseError as error:
        return str(error)
    return None
