"""Lowers a child's priority below that of the user and the daemon."""

import os
from contextlib import suppress
from pathlib import Path

NICENESS = 10
"""At this niceness, a child gets a tenth of a core that another program wants all of."""

_AUTOGROUP = Path("/proc/self/autogroup")
"""The niceness of this process's session. Where Linux schedules by session, only this value counts,
because each child has a session of its own."""


def work_in_background() -> None:
    """Lowers the priority of this process and of its future children."""
    os.nice(NICENESS)
    with suppress(OSError):
        _AUTOGROUP.write_text(str(NICENESS))
