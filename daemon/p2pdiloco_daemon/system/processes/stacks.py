"""Lets a parent ask for a child's Python stacks, even while a C call holds the GIL, and prepares
stacks and tracebacks for the log."""

import faulthandler
import re
import signal
from itertools import groupby, islice

from p2pdiloco_daemon.system.private_text import private

DUMP_SIGNAL = signal.SIGUSR2
DUMP_BYTES_MAX = 1 << 18
"""The most bytes of a dump that are kept. That is enough for eight ranks with 100 frames each."""
FRAMES_SHOWN = 16

_ABOUT_CODE = re.compile(
    r"""^(
        Traceback\ \(most\ recent\ call\ last\):
        | \ \ File\ ".*",\ line\ \d+.* (?:\n\ {4}.*)*  # a frame and its source
        | [\w.]*(?:Error|Exception)(?::\ |$)  # an exception's type, without its message
    )""",
    re.MULTILINE | re.VERBOSE,
)


def enable_stack_dumps(fd: int = 2) -> None:
    """Makes this process write the stacks of all its threads to `fd` on `DUMP_SIGNAL`."""
    faulthandler.register(DUMP_SIGNAL, fd)


def innermost_frames(dump: str) -> str:
    """Shortens each thread's stack in a dump to its `FRAMES_SHOWN` innermost frames."""
    runs = groupby(filter(None, dump.splitlines()), key=lambda line: line.startswith(" "))
    return "\n".join(line for _, lines in runs for line in islice(lines, FRAMES_SHOWN))


def tracebacks_in(stderr: str) -> str:
    """Returns stderr with all but its tracebacks' code marked as private, or "" if it has none."""
    parts = _ABOUT_CODE.split(stderr.rstrip())
    if len(parts) == 1:
        return ""
    parts[::2] = map(private, parts[::2])
    return "".join(parts)
