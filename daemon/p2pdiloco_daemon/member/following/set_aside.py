"""Sets a run aside that cannot go on here, so that `join --follow` waits for another.

The notes last only as long as the command, so typing it again tries the run again.
"""

import logging
import time
from dataclasses import replace
from pathlib import Path

from rich.filesize import decimal

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco_daemon.limits.obstacles import failed_start
from p2pdiloco_daemon.limits.record import ControlState, SetAside
from p2pdiloco_daemon.storage.local_runs import LocalPeer
from p2pdiloco_daemon.system.private_text import redacted

RETRY_S = 600.0
"""The pause before a run is tried again that lacked something, since each try imports torch."""
NOTES_MAX = 8
REASON_CHARS_MAX = 600
"""The notes pass through the pipe of a handover, whose buffer they must fit."""

logger = logging.getLogger(__name__)


class TrafficError(P2PDilocoError):
    """A run's downloads would exceed what is left of the node's traffic limit."""


def set_aside(state: ControlState, membership_id: str, note: SetAside) -> None:
    others = [each for each in state.set_aside.items() if each[0] != membership_id]
    state.set_aside = dict([*others, (membership_id, note)][-NOTES_MAX:])


def pass_over(state: ControlState, membership_id: str, directory: Path, error: Exception) -> None:
    """Sets the run aside because of an error, and tells the user. This blocks.

    It is tried again after a while, unless only the user can mend the cause.
    """
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    may_pass = not isinstance(error, UserError) or failed_start(error, directory, None, 0.0)
    name = LocalPeer.read(directory).name
    what = f"the run {name}" if name else "the owner's new run"
    logger.warning("this machine passes over %s: %s", what, error)
    why = " ".join(redacted(str(error)).split()).encode(errors="backslashreplace").decode()
    reason = f"This machine has passed over {what}: {why[:REASON_CHARS_MAX].rstrip('.')}."
    set_aside(state, membership_id, SetAside(reason, time.time() + RETRY_S if may_pass else None))


def pass_over_if_too_large(state: ControlState, membership_id: str, directory: Path) -> None:
    """Passes the run over in place of the pause that its need for memory would cause."""
    record = state.record
    needed_bytes = record.standing.needed_bytes
    limit_bytes = record.limits.memory_bytes
    if limit_bytes and needed_bytes > limit_bytes:
        state.record = replace(record, standing=replace(record.standing, needed_bytes=0))
        state.is_record_saved = False
        why = (
            f"it needs {decimal(needed_bytes)} of memory, and the limit is {decimal(limit_bytes)}; "
            "`p2pdiloco limit --memory SIZE` raises it"
        )
        pass_over(state, membership_id, directory, UserError(why))
