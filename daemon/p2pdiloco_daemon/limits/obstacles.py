"""Finds temporary obstacles that keep a node from starting again after a pause.

A paused node gives up its memory and its port, and its next start must write to the disk. A first
start that lacks any of these is refused. After a pause the user may not be watching, so the node
waits and tries again instead.
"""

import errno
import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

from p2pdiloco.errors import Obstacle, P2PDilocoError, ShortageError, StoreError, one_line
from p2pdiloco_daemon.status.control import Pause
from p2pdiloco_daemon.system.disk import advice_for_space, is_disk_full

OBSTACLES = get_args(Obstacle)
"""The status lists these as causes of a pause, beside the causes that come from limits."""

PROBE_BYTES = 1 << 20
"""The free space that the small files of a start need. A running node survives failed writes."""
RETRY_S_MIN = 15.0
RETRY_S_MAX = 600.0
"""The wait doubles between these bounds, because each start spends seconds on importing torch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedStart:
    """The last start that met an obstacle."""

    obstacle: Obstacle
    reason: str
    wait_s: float
    retry_at: float
    """The time of the next try, on the monotonic clock, which continues through an exec."""

    def pause_at(self, now: float) -> Pause | None:
        """Returns the pause that lasts until the next try."""
        if now >= self.retry_at:
            return None
        sentence = (
            f"Paused, because the node could not start again: {self.reason}. "
            "It keeps trying, and `p2pdiloco resume` tries at once."
        )
        return Pause(cause=self.obstacle, until=None, sentence=sentence)


def pause_for_room(directory: Path) -> Pause | None:
    """Returns a pause if the directory's disk is full. This blocks.

    It tries a write, because the figure of free space ignores quotas and a lack of inodes.
    """
    try:
        with tempfile.TemporaryFile(dir=directory) as probe:
            probe.write(os.urandom(PROBE_BYTES))  # A file system may compress zeros away.
    except OSError as error:
        if is_disk_full(error):
            sentence = (
                f"Paused: the disk of {_printable(str(directory))} is full. "
                f"The node starts again by itself when you {advice_for_space()}."
            )
            return Pause(cause="disk", until=None, sentence=sentence)
    return None


def failed_start(
    error: Exception, directory: Path, last: FailedStart | None, now: float
) -> FailedStart | None:
    """Returns when to try again, or None if waiting cannot mend the error. This blocks."""
    if isinstance(error, ExceptionGroup) and error.split((P2PDilocoError, OSError))[1]:
        return None  # A bug must end the node with its traceback.
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    obstacle = _obstacle_of(error, directory)
    if obstacle is None:
        return None
    wait_s = RETRY_S_MIN
    if last and now < last.retry_at + RETRY_S_MAX:
        wait_s = min(2 * last.wait_s, RETRY_S_MAX)
    reason = _printable(one_line(error)).rstrip(".")
    return FailedStart(obstacle=obstacle, reason=reason, wait_s=wait_s, retry_at=now + wait_s)


def _obstacle_of(error: Exception, directory: Path) -> Obstacle | None:
    """Returns the obstacle that caused the error, or None if the error has another cause."""
    for cause in _with_causes(error):
        match cause:
            case ShortageError():
                return cause.obstacle
            case StoreError():
                return "disk"
            case OSError() if is_disk_full(cause):
                return "disk"
            case OSError(errno=errno.EADDRINUSE):
                return "port"
    # The error of a child process has lost its type, so the disk itself is asked.
    return "disk" if pause_for_room(directory) else None


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    seen = []
    while error is not None and error not in seen:
        yield error
        seen.append(error)
        error = error.__cause__


def _printable(text: str) -> str:
    """Escapes the bytes of a path that are not UTF-8, which JSON could not carry."""
    return text.encode(errors="backslashreplace").decode()
