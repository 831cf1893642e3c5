"""Writes a spreadsheet's dates, times and durations, which it stores as numbers of days."""

import re
from datetime import datetime, timedelta
from decimal import ROUND_HALF_UP, Decimal

from p2pdiloco.data.formats.format_codes import Section, UnsupportedFormatError

_MONTHS = (
    *("January", "February", "March", "April", "May", "June", "July", "August", "September"),
    *("October", "November", "December"),
)
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
"""The English names. Those in `calendar` follow the process's locale, so members could differ."""

_UNIT_S = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_FIELD = re.compile(r"(am/pm|a/p|\[[hms]+\]|y+|m+|d+|h+|s+|(?<=[s\]])\.0+)", re.I)
_OF_OTHER_CALENDARS = re.compile("[bge]|aaa|上午", re.I)
_OF_NUMBERS = re.compile("[0#?]|general", re.I)


def is_date_pattern(pattern: str) -> bool:
    others, num_fields = _FIELD.subn("", pattern)
    return num_fields > 0 and not _OF_NUMBERS.search(others)


def filled_date_pattern(section: Section, days: Decimal, epoch: datetime) -> str:
    """Fills in a date pattern's fields.

    As in Excel, the seconds are rounded, and the larger units are truncated.
    """
    if days < 0 or _OF_OTHER_CALENDARS.search(section.pattern):
        raise UnsupportedFormatError(section.pattern)
    pieces = _FIELD.split(section.pattern)
    fields = [field.lower() for field in pieces[1::2]]
    num_decimals = max((len(field) - 1 for field in fields if field[0] == "."), default=0)
    seconds = (days * _UNIT_S["d"]).quantize(Decimal(10) ** -num_decimals, ROUND_HALF_UP)
    moment = _moment(seconds, epoch)
    has_half_days = "am/pm" in fields or "a/p" in fields
    for index, field in enumerate(fields):
        if field[0] in "ymd" and not _means_minutes(fields, index):
            text = _date_field(field, moment, is_english=section.is_english)
        else:
            text = _time_field(field, seconds, has_half_days=has_half_days)
        pieces[2 * index + 1] = text
    return "".join(pieces)


def _moment(seconds: Decimal, epoch: datetime) -> datetime:
    moment = epoch + timedelta(seconds=int(seconds))
    # Excel counts a 29 February 1900 that did not exist. Its usual epoch compensates for that, so
    # earlier dates need one more day.
    if moment < datetime(1900, 2, 28):
        return moment + timedelta(days=1)
    return moment


def _means_minutes(fields: list[str], index: int) -> bool:
    """Tells whether a field is an `m` that follows hours or precedes seconds."""
    units = ["", *(field.lstrip("[")[0] for field in fields), ""]
    unit_before = units[index]
    unit_after = units[index + 2]
    return fields[index] in ("m", "mm") and (unit_before == "h" or unit_after == "s")


def _date_field(field: str, moment: datetime, *, is_english: bool) -> str:
    if field[0] == "y":
        return f"{moment.year:04}" if len(field) > 2 else f"{moment.year % 100:02}"
    is_month = field[0] == "m"
    if len(field) <= 2:
        return str(moment.month if is_month else moment.day).zfill(len(field))
    if not is_english:
        raise UnsupportedFormatError(field)
    name = _MONTHS[moment.month - 1] if is_month else _DAYS[moment.weekday()]
    if field == "mmmmm":
        return name[0]
    return name[:3] if len(field) == 3 else name


def _time_field(field: str, seconds: Decimal, *, has_half_days: bool) -> str:
    hour = int(seconds) // _UNIT_S["h"] % 24
    match field[0]:
        case "a":
            morning, afternoon = field.upper().split("/")
            return afternoon if hour >= 12 else morning
        case ".":
            return f"{seconds % 1:.{len(field) - 1}f}".removeprefix("0")
        case "[":
            return str(int(seconds) // _UNIT_S[field[1]]).zfill(len(field) - 2)
        case "h":
            count = (hour % 12 or 12) if has_half_days else hour
        case unit:
            count = int(seconds) // _UNIT_S[unit] % 60
    return str(count).zfill(min(len(field), 2))
