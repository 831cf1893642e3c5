"""Runs a peer for systemd or launchd, and restarts it after each crash.

    python -P -m p2pdiloco_daemon.service.supervisor LOG_FOLDER DIRECTORY [COMMAND] [OPTION...]

The managers cannot do this themselves: launchd cannot tell a usage error from a crash, and neither
launchd nor systemd before 254 backs off. This module imports little, since its process lives as
long as the node.
"""

import logging
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from logging.handlers import RotatingFileHandler
from pathlib import Path

from p2pdiloco.protocol.backoff import Restarts
from p2pdiloco_daemon.service.job import NODE, Job
from p2pdiloco_daemon.storage.directories import make_private
from p2pdiloco_daemon.storage.followed_runs import FOLLOW_FLAG, newest_node
from p2pdiloco_daemon.storage.layout import is_in_use
from p2pdiloco_daemon.system.private_text import redacted
from p2pdiloco_daemon.system.processes.command import SupervisedCommand, cli_command, hide_secrets
from p2pdiloco_daemon.system.signals import interruptible

USAGE_ERROR = 2
"""The exit code for a problem that only the user can fix."""

_DRAIN_S = 5.0
"""The longest wait for the rest of a peer's output after it has exited."""

LOG_FILE = "service.log"
_NOTE_FILE = "last-note.txt"

LOG_BYTES_MAX = 2 << 20
"""The size at which the log is rotated, about ten thousand lines. One older file is kept."""


logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Waits:
    first_s: float = 10.0
    """The wait after the first crash. It doubles after each further one."""
    longest_s: float = 1800.0
    """The longest wait. A node that cannot start then uses about 1 % of a core on its attempts."""
    healthy_s: float = 600.0
    """A crash after running for this long counts as a first crash again."""
    lock_s: float = 5.0
    """How often a directory that another process has locked is checked."""


def supervise(
    command: Sequence[str], directory: Path, log_folder: Path, waits: Waits, noun: str = NODE.noun
) -> int:
    """Runs `command` again after each crash, with backoff.

    Returns 0 once the peer has ended normally, and USAGE_ERROR if it refuses to run.
    """
    note = partial(leave_note, log_folder)
    restarts = Restarts(waits.first_s, waits.longest_s, waits.healthy_s)

    def runs_elsewhere() -> bool:
        return is_in_use(newest_node(directory) if FOLLOW_FLAG in command else directory)

    while True:
        if runs_elsewhere():
            note(f"waiting: this {noun} already runs elsewhere, such as in a terminal")
            while runs_elsewhere():
                time.sleep(waits.lock_s)
        note(f"started the {noun}")
        started = time.monotonic()
        code, reason = _run_node(command)
        if code == 0:
            note(f"the {noun} has ended: {reason}")
            return 0
        if code == USAGE_ERROR and not runs_elsewhere():
            note(f"the {noun} cannot run, and is not tried again before the next login: {reason}")
            return USAGE_ERROR
        wait_s = restarts.pause_after(time.monotonic() - started)
        cause = f"was killed by signal {-code}" if code < 0 else f"failed ({reason})"
        note(f"the {noun} {cause}; next try in {wait_s:g} s")
        time.sleep(wait_s)


def main(arguments: Sequence[str]) -> int:
    job = Job.of_arguments(sys.executable, *arguments)
    hide_secrets(job.command)
    node_flags = ["--unless-ended"] if job.role == NODE else []
    command = cli_command(*job.peer_arguments, *node_flags)
    _open_log(job.log_folder)
    try:
        with interruptible():
            return supervise(command, job.directory, job.log_folder, Waits(), job.role.noun)
    except KeyboardInterrupt:
        leave_note(job.log_folder, "the service was stopped")
        return 0


def leave_note(folder: Path, sentence: str) -> None:
    """Logs what has just happened, and saves it as the last note, which `service status` shows."""
    note = f"{time.strftime('%Y-%m-%d %H:%M:%S')} {sentence}"
    logger.info("%s", note)
    try:
        (folder / _NOTE_FILE).write_text(note, "utf-8", "replace")
    except OSError as error:
        logger.warning("%s cannot be written: %s", folder / _NOTE_FILE, error.strerror)


def last_note(folder: Path) -> str | None:
    with suppress(OSError):
        return (folder / _NOTE_FILE).read_text("utf-8", "replace") or None
    return None


def _run_node(command: Sequence[str]) -> tuple[int, str]:
    """Runs the peer once. Returns its exit code, and its error or else its last line of output."""
    node = SupervisedCommand(command, on_line=partial(logger.info, "%s"))
    try:
        node.process.wait()
    except KeyboardInterrupt:
        node.process.terminate()
        node.process.wait()  # the service manager kills both when its time is up
        raise
    finally:
        node.release()
        node.drain(_DRAIN_S)
    return node.process.returncode, redacted(node.error or node.last_line)


def _open_log(folder: Path) -> None:
    """Logs to a file, because launchd keeps no output, and to stderr, which systemd keeps."""
    logging.basicConfig(format="%(message)s", level=logging.INFO, stream=sys.stderr)
    logging.raiseExceptions = False  # a full disk would print a traceback for each line
    try:
        make_private(folder)
        file = RotatingFileHandler(folder / LOG_FILE, "a", LOG_BYTES_MAX, 1, "utf-8")
    except OSError as error:
        logger.warning("%s cannot be written: %s", folder / LOG_FILE, error.strerror)
    else:
        logging.getLogger().addHandler(file)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
