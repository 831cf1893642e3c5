"""Describes why a supervised child has ended, in full for the log and briefly for the page."""

import re
from dataclasses import dataclass

CRASH_LOOP_DEATHS = 3
"""From so many deaths in a row on, the description says that it is a crash loop."""

OUT_OF_MEMORY_CODE = 75
"""The exit code of a child that has run out of memory, and cannot take less while it runs."""

_EXCEPTION_LINE = re.compile(r"[\w.]*(Error|Exception)\b")


@dataclass(frozen=True, slots=True)
class Death:
    how: str
    """A phrase such as "exit code 1", or a whole clause if there is no `subject`."""
    subject: str = ""
    last_lines: tuple[str, ...] = ()
    """The end of the child's stderr."""
    may_lack_memory: bool = False
    num_in_a_row: int = 1

    @property
    def reason(self) -> str:
        ended = f"{self.subject} ended: " if self.subject else ""
        return "; ".join([f"{self._crash_loop}{ended}{self.how}", *self.last_lines])

    @property
    def summary(self) -> str:
        """The reason without its subject. Of a traceback, only the exception is kept."""
        starts = [i for i, line in enumerate(self.last_lines) if _EXCEPTION_LINE.match(line)]
        said = "; ".join(self.last_lines[max(starts, default=0) :])
        how = f"{self._crash_loop}{self.how}"
        return f"{said.rstrip('.')} ({how})" if said else how[:1].upper() + how[1:]

    @property
    def _crash_loop(self) -> str:
        is_loop = self.num_in_a_row >= CRASH_LOOP_DEATHS
        return f"crash loop, {self.num_in_a_row} deaths in a row: " if is_loop else ""
