"""A node's traffic quota for a calendar period, and its usage."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date, timedelta
from typing import Literal

from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import bytes_text, read_bytes

Period = Literal["day", "week", "month"]
Usage = Mapping[date, int]
"""The bytes sent and received on each local day. The day that was counted last comes last."""

DAYS_KEPT = 62
"""The days of usage that are kept: a month, and as many again in case the clock was wrong."""

_ALLOWANCE = re.compile(r"(.+?)(?: ?/ ?| per | a | each | )([a-z]+)")
_PERIODS: dict[str, Period] = {
    **dict.fromkeys(("d", "day", "daily"), "day"),
    **dict.fromkeys(("w", "wk", "week", "weekly"), "week"),
    **dict.fromkeys(("mo", "month", "monthly"), "month"),
}


@dataclass(frozen=True, slots=True)
class Allowance:
    """The most traffic that a node may cause in each day, week or month."""

    num_bytes: int
    period: Period

    def __str__(self) -> str:
        return f"{bytes_text(self.num_bytes)}/{self.period}"


def read_allowance(text: str) -> Allowance:
    """Parses a quota such as "20GB/day"."""
    found = _ALLOWANCE.fullmatch(text.lower())
    if not found or found[2] not in _PERIODS:
        raise UserError(f"expected a size per day, week or month, such as 20GB/day, got {text!r}")
    return Allowance(read_bytes(found[1]), _PERIODS[found[2]])


def period_around(day: date, period: Period) -> tuple[date, date]:
    """Returns the first day of this period and of the next. A week starts on Monday."""
    if period == "month":
        first = day.replace(day=1)
        return first, (first + timedelta(31)).replace(day=1)
    if period == "week":
        first = day - timedelta(day.weekday())
        return first, first + timedelta(7)
    return day, day + timedelta(1)


def used_bytes(usage: Usage, today: date, period: Period) -> int:
    """Returns the traffic so far in the period that contains `today`."""
    first, after = period_around(today, period)
    return sum(num_bytes for day, num_bytes in usage.items() if first <= day < after)


def with_traffic(usage: Usage, today: date, num_bytes: int) -> Usage:
    """Returns the usage with `num_bytes` added for today, and without the oldest days."""
    others = [(day, used) for day, used in usage.items() if day != today]
    return dict([*others, (today, usage.get(today, 0) + num_bytes)][-DAYS_KEPT:])
