"""Parses times of day, daily hours and lengths of time, as people type them.

Instants are Unix timestamps. A `zone` of None is the machine's own, as in `datetime`.
"""

import re
from dataclasses import dataclass
from datetime import datetime, time, timedelta, tzinfo
from itertools import count

from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import NUMBER, read_number

DAY_MINUTES = 24 * 60
DAYS_MAX = 366
"""The longest pause, and the furthest deadline. A longer time is a typing error."""

_CLOCK = re.compile(r"([0-9]{1,2})(?:[:.]([0-9]{2}))? ?(?:([ap])\.?m\.?)?")
_NAMED = {"midnight": 0, "noon": 12 * 60}
_LENGTH = re.compile(rf"({NUMBER}) ?([a-z]+)(?:,? and |,? )?")
_UNIT_S = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86400),
}


@dataclass(frozen=True, slots=True)
class Deadline:
    """The time by which the model is to be exported."""

    text: str
    """The value of `--until`."""
    set_at: float
    due_at: float


@dataclass(frozen=True, slots=True)
class Hours:
    """The times of each day at which a node may run, in local time."""

    spans: tuple[tuple[int, int], ...]
    """The start and end of each span, in minutes after midnight.

    The end is excluded. It is never equal to the start, and is smaller if the span passes midnight.
    """

    def __str__(self) -> str:
        return ",".join(f"{_clock_text(start)}-{_clock_text(end)}" for start, end in self.spans)

    def include(self, now: float, zone: tzinfo | None) -> bool:
        """Returns whether the instant `now` is within these hours."""
        local = datetime.fromtimestamp(now, zone)
        minute = 60 * local.hour + local.minute
        return any((minute - a) % DAY_MINUTES < (b - a) % DAY_MINUTES for a, b in self.spans)

    def next_start(self, now: float, zone: tzinfo | None) -> float:
        """Returns the next instant at which these hours apply.

        It tries each minute, because daylight saving time skips and repeats times of day.
        """
        return next(t for t in count(now // 60 * 60 + 60, 60) if self.include(t, zone))


def read_hours(text: str) -> Hours:
    """Parses daily hours such as "22:00-07:00", or several separated by commas."""
    return Hours(tuple(_read_span(part.strip()) for part in text.lower().split(",")))


def read_instant(text: str, now: float, zone: tzinfo | None, days_max: int = DAYS_MAX) -> float:
    """Returns the instant that a length such as "1h30m", or a time such as "until 6pm", names.

    Every command reads its times with this. A time of day means its next occurrence.
    """
    minute = _time_of_day(text)
    if minute is not None:
        return _next_time(minute, now, zone)
    length_s = _read_length_s(_split_preposition(text)[1])
    if length_s is None:
        raise UserError(
            "expected a length such as 2h, 90min or 1h30m, or a time such as 18:00 or 6pm, "
            f"got {text!r:.60}"
        )
    if not 1 <= length_s <= days_max * 86400:
        raise UserError(f"expected a time from a second to {days_max} days, got {text!r:.60}")
    return now + length_s


def is_time_of_day(text: str) -> bool:
    """Returns whether a text that `read_instant` accepts is a time of day, and not a length."""
    return _time_of_day(text) is not None


def instant_text(instant: float, now: float, zone: tzinfo | None) -> str:
    """Formats an instant, with its day unless that is today."""
    then = datetime.fromtimestamp(instant, zone)
    today = datetime.fromtimestamp(now, zone).date()
    day = {0: "", 1: " tomorrow"}.get((then.date() - today).days, f" on {then:%Y-%m-%d}")
    return f"{then:%H:%M}{day}"


def _split_preposition(text: str) -> tuple[str, str]:
    """Returns the leading "until", "till" or "for", which may be absent, and the other words."""
    words = " ".join(text.lower().split())
    first, _, rest = words.partition(" ")
    return (first, rest) if first in ("until", "till", "for") else ("", words)


def _time_of_day(text: str) -> int | None:
    """Returns the minutes after midnight, or None. Raises UserError if the text is ambiguous."""
    preposition, rest = _split_preposition(text)
    if preposition in ("until", "till"):
        _refuse_time_or_length(rest)
    elif re.fullmatch(NUMBER, rest):
        raise UserError(
            f"{rest} has no unit; write a length as in 8h or 90min, or a time as in 07:00 or 7am"
        )
    if re.fullmatch(r"[1-9]|1[0-2]", rest):
        raise UserError(f"until {rest} can mean {rest}am or {rest}pm; write one of those")
    minute = _read_clock(rest)
    if minute is not None and preposition == "for":
        raise UserError(f"{rest} is a time of day; write until {rest}, or a length as in 1h30m")
    return minute


def _refuse_time_or_length(text: str) -> None:
    """Raises UserError for "18h" or "18h30", which in French and German are times of day."""
    found = re.fullmatch(r"([01]?[0-9]|2[0-4]) ?h ?([0-5][0-9])?", text)
    if found:
        raise UserError(
            f"until {text} can mean a time or a length; write until "
            f"{int(found[1]):02}:{found[2] or '00'}, or for {text.replace(' ', '')}"
        )


def _read_span(text: str) -> tuple[int, int]:
    """Parses one span of hours. Raises UserError if it could mean either morning or evening."""
    ends = re.split(r" ?[-\u2013\u2014] ?| to | until ", text.removeprefix("from "))
    start, end = map(_read_clock, ends) if len(ends) == 2 else (None, None)
    if start is None or end is None:
        raise UserError(f"expected hours such as 22:00-07:00 or 10pm-7am, got {text!r}")
    if start == end:
        raise UserError(f"{text} starts when it ends; to run all day, write none")
    could_be_pm = [bool(re.fullmatch(r"(?:[1-9]|1[0-2])(?:[:.][0-9]{2})?", each)) for each in ends]
    has_am_or_pm = any(each.rstrip(".").endswith("m") for each in ends)
    # "9-5" may end at 5am or at 5pm, and "9-5pm" may start at 9am or at 9pm.
    if (all(could_be_pm) and end < start) or (any(could_be_pm) and has_am_or_pm):
        raise UserError(
            f"{text} can mean morning or evening; add am or pm to both times, or write them as "
            "in 09:00-17:00"
        )
    return start, end


def _read_clock(text: str) -> int | None:
    """Returns the minutes after midnight, or None if the text does not look like a time of day."""
    found = _CLOCK.fullmatch(text)
    if not found:
        return _NAMED.get(text)
    hour = int(found[1])
    minute = int(found[2] or 0)
    half = found[3]
    if minute > 59 or 60 * hour + minute > DAY_MINUTES or (half and not 1 <= hour <= 12):
        raise UserError(f"{text} is not a time of day")
    if half:
        hour = hour % 12 + (12 if half == "p" else 0)
    return (60 * hour + minute) % DAY_MINUTES


def _read_length_s(text: str) -> float | None:
    """Returns the seconds in a text such as "1h30m", or None if it is not a length of time."""
    text = re.sub(r"(?<=[0-9]h)[0-5][0-9]$", r"\g<0>m", text)  # "1h30" means "1h30m".
    parts = _LENGTH.findall(text)
    if not parts or _LENGTH.sub("", text) or any(unit not in _UNIT_S for _, unit in parts):
        return None
    return float(sum(read_number(number) * _UNIT_S[unit] for number, unit in parts))


def _next_time(minute: int, now: float, zone: tzinfo | None) -> float:
    """Returns the next instant at this time of day.

    A time that daylight saving time skips comes an hour later, and one that it repeats comes twice.
    """
    today = datetime.fromtimestamp(now, zone).date()
    instants = []
    for days in range(3):
        local = datetime.combine(today + timedelta(days), time(*divmod(minute, 60)), zone)
        instants += [local.timestamp(), max(local.timestamp(), local.replace(fold=1).timestamp())]
    return min(each for each in instants if each > now)


def _clock_text(minute: int) -> str:
    return f"{minute // 60:02}:{minute % 60:02}"
