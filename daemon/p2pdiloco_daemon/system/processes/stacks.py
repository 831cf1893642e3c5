"""Lets a parent ask for a child's Python stacks, even while a C call holds the GIL."""

import faulthandler
import signal
from itertools import groupby, islice

DUMP_SIGNAL = signal.SIGUSR2
DUMP_BYTES_MAX = 1 << 18
"""Enough for eight ranks that are 100 frames deep."""
FRAMES_SHOWN = 16


def enable_stack_dumps(fd: int = 2) -> None:
    faulthandler.register(DUMP_SIGNAL, fd)


def innermost_frames(dump: str) -> str:
    """Shortens each thread's stack."""
    runs = groupby(filter(None, dump.splitlines()), key=lambda line: line.startswith(" "))
    return "\n".join(line for _, lines in runs for line in islice(lines, FRAMES_SHOWN))
