"""Lets a parent ask for a child's Python stacks, even while a C call holds the GIL."""

import faulthandler
import signal
from itertools import groupby, islice

DUMP_SIGNAL = signal.SIGUSR2
DUMP_BYTES_MAX = 1 << 18
"""The most bytes of a dump that are kept. That is enough for eight ranks with 100 frames each."""
FRAMES_SHOWN = 16


def enable_stack_dumps(fd: int = 2) -> None:
    """Makes this process write the stacks of all its threads to `fd` on `DUMP_SIGNAL`."""
    faulthandler.register(DUMP_SIGNAL, fd)


def innermost_frames(dump: str) -> str:
    """Shortens each thread's stack in a dump to its `FRAMES_SHOWN` innermost frames."""
    runs = groupby(filter(None, dump.splitlines()), key=lambda line: line.startswith(" "))
    return "\n".join(line for _, lines in runs for line in islice(lines, FRAMES_SHOWN))
