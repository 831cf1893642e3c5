"""Lowers a child's priority below that of the user and the daemon."""

import os
from contextlib import suppress
from pathlib import Path

NICENESS = 10
"""A tenth of a core's time where something else wants all of it."""

_AUTOGROUP = Path("/proc/self/autogroup")
"""Where Linux schedules by session, only this value counts, since each child has its own."""


def work_in_background() -> None:
    """Lowers the priority of this process and of its future children."""
    os.nice(NICENESS)
    with suppress(OSError):
        _AUTOGROUP.write_text(str(NICENESS))
