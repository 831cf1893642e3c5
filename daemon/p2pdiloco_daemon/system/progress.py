"""Shows progress on stderr, as a bar on a terminal and as an occasional line elsewhere.

A `Meter` turns the bytes done into a percentage, a speed and a time left. A `CountMeter` does so
for slow units such as examples. `progress_bar` shows either while its work lasts. The work of
another process arrives as a `Count`, from which a `CountFollower` keeps a meter.

`live_line` keeps a status, such as a run's `LiveBar`, below all other output. The bars and that
line share the process's one display.
"""

import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache
from math import inf
from typing import Final, NamedTuple

from rich import progress as bars
from rich.console import Console, Group, RenderableType
from rich.control import Control
from rich.filesize import decimal
from rich.progress_bar import ProgressBar
from rich.segment import ControlType
from rich.table import Column, Table
from rich.text import Text

from p2pdiloco.data.records import Progress
from p2pdiloco.display import duration, rough_duration
from p2pdiloco_daemon.system.output import is_output_behind

LINE_EVERY_S = 10.0
"""The interval between lines where there is no terminal. Work that ends sooner leaves no line."""

SPEED_SAMPLES = 30
"""The speed is measured over this many samples, which are at least a second apart."""

STALLED_S = 10.0
"""Work that has not advanced for this long has a speed of zero, so that its estimated time left
does not grow without bound."""

LEFT_MAX_S = 30 * 86400.0
"""The longest time left that is shown. A longer estimate only means that little is arriving."""

BYTE: Final = "byte"
TENSOR: Final = "tensor"
EXAMPLE: Final = "example"
BAR_COLUMNS = 20


class LiveBar(NamedTuple):
    """The progress of a run: a bar between its label and its figures, with details below."""

    label: str
    percent: float | None
    """None if the run has no end."""
    figures: str
    details: str

    def __rich__(self) -> RenderableType:
        bar = ProgressBar(completed=self.percent or 0.0, width=BAR_COLUMNS)
        cells: list[RenderableType] = [Text(self.label, style="bold")]
        if self.percent is not None:
            cells.append(bar)
        cells.append(Text(self.figures))
        row = Table.grid(*(Column(overflow="fold") for _ in cells), padding=(0, 1))
        row.add_row(*cells)
        return Group(row, _wrapped(self.details))


class Count(NamedTuple):
    """How far a piece of work has come, in a form that can pass between processes."""

    what: str
    unit: str = ""
    """The noun for what is counted, such as "example". It is empty if nothing is."""
    done: int = 0
    total: int | None = None
    part: int = 0
    num_parts: int = 1
    """Work may have several parts of `total` units each. `done` counts within `part`."""


class Meter:
    """The progress and speed of one piece of work, in bytes."""

    unit: str = BYTE

    def __init__(self, what: str, now: Callable[[], float] = time.monotonic) -> None:
        self.what = what
        self.done = 0
        self.total: int | None = None
        self._now = now
        self._began_at = now()
        self._changed_at = now()
        self._samples: deque[tuple[float, int]] = deque(maxlen=SPEED_SAMPLES)

    def update(self, done: int, total: int | None) -> None:
        """Records progress. The first call is the baseline, so resumed work does not look fast."""
        # The work has gone back, so the earlier samples would give a negative speed.
        if done < self.done:
            self._samples.clear()
        if done != self.done:
            self._changed_at = self._now()
        self.done = done
        self.total = total
        if not self._samples or self._now() >= self._samples[-1][0] + 1:
            self._samples.append((self._now(), done))

    @property
    def percent(self) -> float | None:
        return min(100.0, 100 * self.done / self.total) if self.total else None

    @property
    def elapsed_s(self) -> float:
        return self._now() - self._began_at

    @property
    def per_s(self) -> float | None:
        """The recent speed. It is None until a second has passed, and 0 if the work has stalled."""
        if not self._samples:
            return None
        elapsed_s = self._now() - self._samples[0][0]
        if elapsed_s < 1:
            return None
        if self._unchanged_s >= STALLED_S:
            return 0.0
        return (self.done - self._samples[0][1]) / elapsed_s

    @property
    def left_s(self) -> float | None:
        """The estimated time left, or None if it is unknown or exceeds `LEFT_MAX_S`."""
        return time_left_s(self.done, self.total, self.per_s)

    @property
    def _unchanged_s(self) -> float:
        return self._now() - self._changed_at

    def __str__(self) -> str:
        """Formats it like "42 % of 269.1 MB, 601.2 kB/s, 4 min left"."""
        parts = [decimal(self.done)]
        if self.total:
            parts = [f"{int(self.percent or 0)} % of {decimal(self.total)}"]
        speed = self.per_s
        if speed:
            parts.append(f"{decimal(round(speed))}/s")
        left_s = self.left_s
        if left_s:
            parts.append(f"{rough_duration(left_s)} left")
        if self._unchanged_s >= STALLED_S and self.percent != 100:
            parts.append(f"no progress for {rough_duration(self._unchanged_s)}")
        return ", ".join(parts)


class CountMeter(Meter):
    """The progress of work whose units may each take minutes, so that it never counts as stalled.

    Its text includes the time so far, which moves while the count does not. The first count is only
    a baseline, and the speed comes from the units that were completed after it.
    """

    def __init__(
        self, what: str, unit: str = "", now: Callable[[], float] = time.monotonic
    ) -> None:
        super().__init__(what, now)
        self.unit = unit
        self._has_baseline = False
        self._timed_s = 0.0
        self._num_timed = 0

    def update(self, done: int, total: int | None) -> None:
        if self._has_baseline and done > self.done:
            self._timed_s += self._unchanged_s
            self._num_timed += done - self.done
        if done != self.done or not self._has_baseline:
            self._changed_at = self._now()
        self._has_baseline = True
        self.done = done
        self.total = total

    def begin_part(self) -> None:
        """Makes the next count a baseline again, since it may include units from earlier."""
        self._has_baseline = False

    @property
    def per_s(self) -> float | None:
        """The mean speed of the units that were completed under this meter."""
        return self._num_timed / self._timed_s if self._timed_s else None

    def __str__(self) -> str:
        return count_words(self.unit, self.done, self.total, self.left_s, self.elapsed_s)


class CountFollower:
    """Keeps the meter of work that is done elsewhere, and begins a new one for other work."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self.meter: Meter | None = None
        self._now = now
        self._part = 0

    def take(self, count: Count | None) -> None:
        """Records the newest count, or None once the work has ended."""
        if count is None:
            self.meter = None
            return
        if self.meter is None or self.meter.what != count.what:
            self.meter = _meter_for(count.what, count.unit, self._now)
        if count.total is None:
            return
        if count.part != self._part and isinstance(self.meter, CountMeter):
            self.meter.begin_part()
        self._part = count.part
        self.meter.update(count.part * count.total + count.done, count.num_parts * count.total)


def time_left_s(done: int, total: int | None, per_s: float | None) -> float | None:
    """Returns the time for the rest of some work, unless it is unknown or exceeds `LEFT_MAX_S`."""
    left_s = max(0, total - done) / per_s if per_s and total else inf
    return left_s if left_s <= LEFT_MAX_S else None


def count_words(
    unit: str, done: int, total: int | None, left_s: float | None, elapsed_s: float
) -> str:
    """Formats a count like "12 of 32 examples, 3 min left, 1 min 50 s so far"."""
    parts = [f"{done:,} of {total:,} {unit}s"] if total else []
    if left_s:
        parts.append(f"{rough_duration(left_s)} left")
    return ", ".join([*parts, f"{stopwatch_time(elapsed_s)} so far"])


def stopwatch_time(s: float) -> str:
    """Formats a time to the second, like "40 s" or "1 h 5 min 0 s"."""
    minutes, seconds = divmod(int(s), 60)
    return f"{duration(60 * minutes)} {seconds} s" if minutes else f"{seconds} s"


def progress_bar(what: str, unit: str = BYTE) -> AbstractContextManager[Progress]:
    """Shows the progress that is reported to the yielded function, as long as the block lasts."""
    return showing(_meter_for(what, unit))


def showing(meter: Meter) -> AbstractContextManager[Progress]:
    """Like `progress_bar`, but with a meter that the caller supplies, and so can read too."""
    return _bar(meter) if sys.stderr.isatty() else _lines(meter)


def timer(what: str) -> AbstractContextManager[object]:
    """Shows the time so far during the block, for work that has nothing to count."""
    return progress_bar(what, unit="")


@contextmanager
def live_line() -> Iterator[Callable[[str | LiveBar], bool]]:
    """Yields a function that keeps a text below all other output, or removes it if given "".

    The function returns False if nothing can be redrawn, as in a file, on a dumb terminal or in a
    background job.
    """

    def show(text: str | LiveBar) -> bool:
        display = _display()
        can_redraw = _is_foreground(display.console)
        display.line = text if can_redraw else ""
        display.run_if_needed()
        return can_redraw

    try:
        yield show
    finally:
        show("")


def erase_bar_of_child() -> None:
    """Clears the terminal's current line, in which a child process may have drawn its bar."""
    erasing = Control(ControlType.CARRIAGE_RETURN, (ControlType.ERASE_IN_LINE, 2))
    with suppress(OSError):  # the terminal was closed
        Console(stderr=True).control(erasing)


def _wrapped(text: str) -> Text:
    return Text(text, no_wrap=False, overflow="fold")


def _is_foreground(console: Console) -> bool:
    """Returns whether the console is an interactive terminal, and we are not in its background."""
    if not (console.is_interactive and console.file.isatty()):
        return False
    try:
        return os.tcgetpgrp(console.file.fileno()) == os.getpgrp()
    except OSError:  # It is not our controlling terminal, so job control does not apply.
        return True


@contextmanager
def _lines(meter: Meter) -> Iterator[Progress]:
    written_at = time.monotonic()

    def progress(done: int, total: int | None) -> None:
        nonlocal written_at
        meter.update(done, total)
        if time.monotonic() >= written_at + LINE_EVERY_S:
            written_at = time.monotonic()
            with suppress(OSError):  # A full disk under the log must not end the work.
                sys.stderr.write(f"{meter.what}: {meter}\n")

    yield progress


@contextmanager
def _bar(meter: Meter) -> Iterator[Progress]:
    display = _display()
    task = display.add_task(meter.what, total=None, meter=meter)

    def progress(done: int, total: int | None) -> None:
        meter.update(done, total)
        display.update(task, completed=done, total=total)

    display.run_if_needed()
    try:
        yield progress
    finally:
        display.remove_task(task)
        display.run_if_needed()


class _Display(bars.Progress):
    """All bars, and the live line below them. Lines on `sys.stderr` appear above it."""

    line: str | LiveBar = ""

    def get_renderables(self) -> Iterable[RenderableType]:
        yield from super().get_renderables()
        if self.line:
            yield _wrapped(self.line) if isinstance(self.line, str) else self.line

    def run_if_needed(self) -> None:
        """Starts the display if it has something to show, and stops it if it has nothing."""
        with suppress(OSError):  # the terminal was closed
            if not (self.tasks or self.line):
                if self.live.is_started:
                    self.stop()
            elif not self.live.is_started:
                self.start()
                self.console.show_cursor()  # Ctrl-Z or a kill would leave the shell without it


@cache
def _display() -> _Display:
    """Returns the process's one display, which skips its redraws while stderr is behind."""
    display = _Display(
        bars.TextColumn("{task.description}", markup=False),
        bars.BarColumn(bar_width=BAR_COLUMNS),
        bars.TextColumn("{task.fields[meter]}", markup=False),
        console=Console(stderr=True, soft_wrap=True),  # an invite must stay one line, to be copied
        refresh_per_second=4,
        transient=True,
        redirect_stdout=sys.stdout.isatty(),
    )
    redraw = display.live.refresh

    def redraw_unless_behind() -> None:
        if not is_output_behind():
            redraw()

    display.live.refresh = redraw_unless_behind  # type: ignore[method-assign]
    return display


def _meter_for(what: str, unit: str, now: Callable[[], float] = time.monotonic) -> Meter:
    return Meter(what, now) if unit == BYTE else CountMeter(what, unit, now)
