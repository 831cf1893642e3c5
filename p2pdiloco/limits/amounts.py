"""Parses and formats sizes, rates and quotas as people type them, and counts a quota's usage.

A formatted text parses back to the same number. k, M, G and T are powers of 1000, while Ki, Mi, Gi
and Ti are powers of 1024.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from typing import Literal

from p2pdiloco.errors import UserError

NUMBER = r"(?:[0-9]{1,16}(?:[.,][0-9]{1,15})?|\.[0-9]{1,15})"
AMOUNT_MAX = 10**15

_AMOUNT = re.compile(rf"({NUMBER}) ?((?:kilo|mega|giga|tera|[kmgt]i?)?) ?([a-z/ ]*)", re.I | re.A)
_PER_SECOND = re.compile(r" ?(?:/ ?|per )s(?:ec(?:ond)?)?$", re.I)
_DECIMAL = {"T": 10**12, "G": 10**9, "M": 10**6, "k": 10**3}
_BINARY = {"Ti": 1 << 40, "Gi": 1 << 30, "Mi": 1 << 20}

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


def read_number(digits: str) -> Decimal:
    """Parses a match of `NUMBER`, which may have a decimal point or a decimal comma."""
    if re.fullmatch(r"[1-9][0-9]{0,2},[0-9]{3}", digits):
        raise UserError(
            f"{digits} can mean {digits.replace(',', '')} or {digits.replace(',', '.')}; "
            "write one of those"
        )
    return Decimal(digits.replace(",", "."))


def read_share(text: str) -> Decimal | None:
    """Parses a percentage as a fraction of 1. Returns None if the text is not a percentage."""
    found = re.fullmatch(rf"({NUMBER}) ?%", text)
    if not found:
        return None
    percent = read_number(found[1])
    if not 0 < percent <= 100:
        raise UserError(f"expected more than 0% and at most 100%, got {text}")
    return percent / 100


def read_bytes(text: str) -> int:
    """Parses a size. Nobody counts memory or data volume in bits, so 8gb and 8Gb are 8 GB."""
    found = _AMOUNT.fullmatch(text)
    if not found or found[3].lower() not in ("", "b", "byte", "bytes"):
        raise UserError(f"expected a size such as 8GB, 8GiB or 500MB, got {text!r}")
    if not found[2] and not found[3]:
        raise UserError(f"{text} has no unit; write {text}GB or {text}MB")
    return _scaled(found)


def read_bits_per_s(text: str) -> int:
    """Parses a rate into bits per second.

    Mbit, Mbps and Mb are bits, while MB and MBps are bytes. Ambiguous spellings raise UserError.
    """
    found = _AMOUNT.fullmatch(_PER_SECOND.sub("", text))
    unknown = UserError(f"expected a rate such as 5mbit or 600kB/s, got {text!r}")
    if not found:
        raise unknown
    number, prefix, unit = found.groups()
    if unit.lower() in ("bit", "bits") or unit == "bps" or (unit == "b" and prefix[:1].isupper()):
        return _scaled(found)
    if unit.lower() in ("byte", "bytes") or unit in ("B", "Bps"):
        return _scaled(found, 8)
    if unit.lower() not in ("", "b", "bps"):
        raise unknown
    stem = number + (prefix.upper().replace("K", "k").replace("I", "i") or "M")
    raise UserError(f"{text} can mean bits or bytes; write {stem}bit or {stem}B/s")


def bytes_text(num_bytes: int) -> str:
    """Formats a size exactly, in decimal or binary units, whichever is shorter."""
    texts = (_in_units(num_bytes, _DECIMAL), *_whole_units(num_bytes, _BINARY))
    return f"{min(texts, key=len)}B"


def rate_text(bits_per_s: int) -> str:
    return f"{_in_units(bits_per_s, _DECIMAL)}bit/s"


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


def _scaled(found: re.Match[str], factor: int = 1) -> int:
    """Returns the amount in a match of `_AMOUNT`, multiplied by its prefix and by `factor`."""
    prefix = found[2].lower()
    base = 1024 if prefix[1:] == "i" else 1000
    exponent = " kmgt".index(prefix[:1] or " ")
    amount = read_number(found[1]) * factor * base**exponent
    if amount > AMOUNT_MAX:
        raise UserError(f"{found[0]} is more than any machine has; to lift the limit, write none")
    return int(amount)


def _in_units(amount: int, units: dict[str, int]) -> str:
    prefix, scale = next((each for each in units.items() if amount >= each[1]), ("", 1))
    return f"{(Decimal(amount) / scale).normalize():f}{prefix}"


def _whole_units(amount: int, units: dict[str, int]) -> list[str]:
    return [f"{amount // scale}{prefix}" for prefix, scale in units.items() if amount % scale == 0]
