"""Describes why a child has ended, and where one hangs.

A parent can ask for a child's Python stacks even while a C call holds the GIL.
"""

import faulthandler
import re
import signal
from dataclasses import dataclass
from itertools import groupby, islice

from p2pdiloco_daemon.system.private_text import private

CRASH_LOOP_DEATHS = 3
"""After this many consecutive deaths, the description calls them a crash loop."""

OUT_OF_MEMORY_CODE = 75
"""The exit code of a child that has run out of memory, and must be restarted to use less."""

_EXCEPTION_LINE = re.compile(r"[\w.]*(Error|Exception)\b")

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


@dataclass(frozen=True, slots=True)
class Death:
    """How a child process has ended."""

    how: str
    """A phrase such as "exit code 1", or a whole clause if there is no `subject`."""
    subject: str = ""
    """The child's name, such as "the learner process"."""
    last_lines: tuple[str, ...] = ()
    """The end of the child's stderr."""
    may_lack_memory: bool = False
    num_in_a_row: int = 1

    @property
    def reason(self) -> str:
        """The description with the last lines of stderr, for a warning."""
        ended = f"{self.subject} ended: " if self.subject else ""
        return "; ".join([f"{self._crash_loop}{ended}{self.how}", *self.last_lines])

    @property
    def summary(self) -> str:
        """The short description, for the page. Of a traceback, it keeps only the exception."""
        starts = [i for i, line in enumerate(self.last_lines) if _EXCEPTION_LINE.match(line)]
        said = "; ".join(self.last_lines[max(starts, default=0) :])
        how = f"{self._crash_loop}{self.how}"
        return f"{said.rstrip('.')} ({how})" if said else how[:1].upper() + how[1:]

    @property
    def _crash_loop(self) -> str:
        is_loop = self.num_in_a_row >= CRASH_LOOP_DEATHS
        return f"crash loop, {self.num_in_a_row} deaths in a row: " if is_loop else ""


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
    # The pattern has one group, so the code is at the odd indices and other text at the even ones.
    parts[::2] = map(private, parts[::2])
    return "".join(parts)
