"""The daemons that a script starts. Each notices when the script ends in any way."""

import logging
import re
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.first_peer.linger import STAYING
from p2pdiloco_daemon.storage.files import lock_directory

LEAVE_S = 10.0
"""A daemon promises to be out within this time."""

LINES_KEPT = 12
LINE_BYTES_MAX = 1 << 14

WARNINGS_MAX = 20
"""Kinds of warnings that a script's user is shown. The status page has all that still apply."""

_WARNING = re.compile(r"[\d:]+ (?:WARN|WARNING|ERROR|CRITICAL) (.*)")
"""Importing hivemind renames the level WARNING to WARN."""
_ERROR_PREFIXES = ("p2pdiloco: ", "p2pdiloco join: ", "p2pdiloco bootstrap: ")

logger = logging.getLogger("p2pdiloco.daemon")


class OwnDaemon:
    """Runs `p2pdiloco ARGUMENTS`. Its output goes to the logger `p2pdiloco.daemon`, at DEBUG.

    It watches its stdin, which only this process holds open, and its own session keeps Ctrl-C away.
    """

    def __init__(self, arguments: Sequence[str]) -> None:
        command = [sys.executable, "-P", "-m", "p2pdiloco_daemon.cli.main", *arguments]
        try:
            self._process = subprocess.Popen(
                [*command, "--supervisor-fd", "0"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                bufsize=0,
                start_new_session=True,
            )
        except OSError as error:
            raise UserError(f"`p2pdiloco {arguments[0]}` cannot be started: {error}") from error
        self.invite: str | None = None
        """The invite that a first peer has printed."""
        self._stays = False
        self._has_decided = threading.Event()
        """Set once it has ended, or has said that it stays."""
        self._options_name = f"{arguments[0]}_options"
        self._warnings: deque[str] = deque()
        self._kinds_warned: set[str] = set()
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._reader = threading.Thread(target=self._read, name="p2pdiloco daemon", daemon=True)
        self._reader.start()

    def why_ended(self) -> str | None:
        """None while it runs."""
        if (code := self._process.poll()) is None:
            return None
        self.release()
        if code <= 0:
            return f"it was killed by signal {-code}" if code else "it was stopped"
        self._reader.join(0.1)
        lines = list(self._lines)
        for index, line in reversed(list(enumerate(lines))):
            if line.startswith(_ERROR_PREFIXES):
                hint = f" (flags go in {self._options_name})" if " --" in line else ""
                return "\n".join([line.partition(": ")[2] + hint, *lines[index + 1 :]])
        return f"it ended with status {code}: {lines[-1] if lines else 'no message'}"

    def release(self) -> None:
        """Lets go of it. Once no process holds it any more, it leaves."""
        assert self._process.stdin
        self._process.stdin.close()

    def take_warnings(self) -> list[str]:
        """The warnings since the last call, each kind only once."""
        return [self._warnings.popleft() for _ in range(len(self._warnings))]

    def ask_to_leave(self) -> None:
        """Unlike `release`, this also reaches a daemon that is still importing."""
        self._process.terminate()

    def wait(self) -> None:
        """Waits for a daemon that is leaving, and kills one that hangs."""
        try:
            self._process.wait(LEAVE_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def let_go(self) -> int | None:
        """Releases a first peer, and waits until it has left. Returns its pid if it stays."""
        self.release()
        self._has_decided.wait(LEAVE_S)
        if self._stays and self._process.poll() is None:
            return self._process.pid
        self.ask_to_leave()
        self.wait()
        return None

    def _read(self) -> None:
        assert self._process.stdout
        with self._process.stdout as output:
            rest = b""
            while data := output.read(LINE_BYTES_MAX):
                *lines, rest = (rest[-LINE_BYTES_MAX:] + data).split(b"\n")
                for line in lines:
                    self._take(line.decode(errors="replace"))
        self._process.wait()
        self._has_decided.set()

    def _take(self, line: str) -> None:
        if line.startswith(PREFIX) and " " not in line:
            self.invite = line  # a secret, which no log should have
            return
        if line == STAYING:
            self._stays = True
            self._has_decided.set()
        self._lines.append(line)
        logger.debug("%s", line)
        if warning := _WARNING.match(line):
            kind = re.sub(r"\S*\d\S*", "", warning[1])
            if kind not in self._kinds_warned and len(self._kinds_warned) < WARNINGS_MAX:
                self._kinds_warned.add(kind)
                self._warnings.append(warning[1])


def user_of(directory: Path) -> str | None:
    """Says which daemon runs in the directory, if one does."""
    try:
        lock_directory(directory).close()
    except DirectoryInUseError as error:
        return str(error)
    return None
