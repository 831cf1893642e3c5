"""Describes why a supervised child has ended, for a warning and more briefly for the page."""

import re
from dataclasses import dataclass

CRASH_LOOP_DEATHS = 3
"""After this many consecutive deaths, the description calls them a crash loop."""

OUT_OF_MEMORY_CODE = 75
"""The exit code of a child that has run out of memory, and must be restarted to use less."""

_EXCEPTION_LINE = re.compile(r"[\w.]*(Error|Exception)\b")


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
