"""Writes a value as a spreadsheet shows it under its number format: 42 under `0000` is 0042.

A format's code, such as `#,##0.00;[Red](#,##0.00)`, has the grammar of ECMA-376, part 1, section
18.8.31. Colours and padding are dropped, because they are no part of a cell's text. Dates, times
and durations are stored as numbers of days.

A workbook does not record its author's regional settings, so the separators are the English ones.
openpyxl does not apply formats, and the libraries that do are unmaintained or get usual ones wrong.
"""

import dataclasses
import operator
import re
from datetime import datetime, timedelta
from decimal import ROUND_HALF_UP, Decimal, localcontext
from fractions import Fraction
from functools import lru_cache

CODE_CHARACTERS_MAX = 255
"""Excel accepts no longer code."""

_LITERAL = "\0"
"""Stands for quoted text in a pattern. XML cannot hold this character, so no code has it."""

_CODE_TOKEN = re.compile(r'"[^"]*"|[\\_*].|\[[^\]]*\]|.', re.DOTALL)
_COLOUR = re.compile(r"\[(black|blue|cyan|green|magenta|red|white|yellow|color ?\d+)\]", re.I)
_CONDITION = re.compile(r"\[(<=|>=|<>|<|>|=) *(-?\d+\.?\d*)\]")
_CURRENCY_AND_LOCALE = re.compile(r"\[\$([^-]*)-?(.*)\]")
_ELAPSED = re.compile(r"\[(h+|m+|s+)\]", re.I)
_COMPARISONS = {
    "<": operator.lt,
    "<=": operator.le,
    "=": operator.eq,
    "<>": operator.ne,
    ">=": operator.ge,
    ">": operator.gt,
}

# A Windows locale id has three parts: a language, a calendar and a system of digits.
_ENGLISH = 9
_GREGORIAN_MAX = 2
_WESTERN_DIGITS_MAX = 1


SIGNIFICANT_DIGITS = 15
"""The digits that spreadsheets show at most, which hides the rounding errors of their
arithmetic."""

_PLACE = re.compile("([0#?])")
_GENERAL = re.compile("general", re.I)
_GROUPING = re.compile("(?<=[0#?]),+(?=[0#?])")
_SCALING = re.compile("(?<=[0#?.]),+")
_EXPONENT = re.compile("(.*[0#?.])(e)([+-])(.*)", re.I | re.S)
_FRACTION = re.compile(r"(.*?)([0#?]+)/([1-9]\d*|[0#?]+)(.*)", re.S)


_MONTHS = (
    *("January", "February", "March", "April", "May", "June", "July", "August", "September"),
    *("October", "November", "December"),
)
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
"""The English names. Those in `calendar` follow the process's locale, so members could differ."""

_UNIT_S = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_DATE_FIELD = re.compile(r"(am/pm|a/p|\[[hms]+\]|y+|m+|d+|h+|s+|(?<=[s\]])\.0+)", re.I)
_OF_OTHER_CALENDARS = re.compile("[bge]|aaa|上午", re.I)
_OF_NUMBERS = re.compile("[0#?]|general", re.I)


class UnsupportedFormatError(ValueError):
    """A number cannot be written as its format says."""


@dataclasses.dataclass(slots=True)
class _Section:
    """One of the parts of a code that semicolons separate."""

    pattern: str = ""
    """The placeholders and punctuation, with one character for each of the `literals`."""
    literals: list[str] = dataclasses.field(default_factory=list)
    condition: tuple[str, Decimal] | None = None
    is_english: bool = True
    """False if the names of months and days are those of another language."""

    def with_literals(self, filled_pattern: str) -> str:
        """Returns the text of the cell, from the pattern whose placeholders have been filled."""
        pieces = zip(filled_pattern.split(_LITERAL), [*self.literals, ""], strict=True)
        return "".join(piece + literal for piece, literal in pieces).strip()


def formatted_number(value: float, code: str, epoch: datetime) -> str:
    """Returns the text of a number in the format `code`, or raises UnsupportedFormatError.

    Dates are counted in days from `epoch`.
    """
    if code == "General":  # Most cells have no format, and this is several times as fast.
        return general_number(value)
    number = _decimal(value)
    try:
        with localcontext(rounding=ROUND_HALF_UP):
            section, needs_sign = _section_for_number(code, number)
            if _is_date_pattern(section.pattern):
                return section.with_literals(_filled_date_pattern(section, number, epoch))
            filled = _filled(section.pattern, abs(number))
    except ArithmeticError as error:  # such as a date after the year 9999
        raise UnsupportedFormatError(code) from error
    sign = "-" if needs_sign and re.search("[1-9]", filled) else ""
    return sign + section.with_literals(filled)


def formatted_text(text: str, code: str) -> str:
    """Returns the text with any literals that its format adds, or raises UnsupportedFormatError."""
    section = _section_for_text(code)
    if section is None:
        return text
    return section.with_literals(section.pattern).replace("@", text)


def general_number(value: float) -> str:
    """Returns the text of a number without a format, in a column that is wide enough for it."""
    return _general(_decimal(value))


def _section_for_number(code: str, number: Decimal) -> tuple[_Section, bool]:
    """Returns the section that shows the number, and whether a minus sign must precede it."""
    sections = [each for each in _sections(code)[:3] if "@" not in each.pattern]
    if not sections:
        return _Section("General"), number < 0
    for section, default in zip(sections, _default_conditions(sections), strict=True):
        condition = section.condition or default
        if condition is None:
            return section, number < 0
        comparison, limit = condition
        if _COMPARISONS[comparison](number, limit):
            is_for_negatives = comparison in ("<", "<=", "=") and limit <= 0
            return section, number < 0 and not is_for_negatives
    return _Section("General"), number < 0


def _section_for_text(code: str) -> _Section | None:
    """Returns the section in which `@` stands for a cell's text, if the code has one."""
    last = _sections(code)[-1]
    return last if "@" in last.pattern else None


def _default_conditions(sections: list[_Section]) -> list[tuple[str, Decimal] | None]:
    """Returns the condition of each section that states none. None stands for any number."""
    zero = Decimal(0)
    if len(sections) == 1:
        return [None]
    if len(sections) == 3:
        return [(">", zero), ("<", zero), None]
    if sections[0].condition:
        return [(">=", zero), None]
    return [(">=", zero), ("<", zero)]


@lru_cache(256)
def _sections(code: str) -> list[_Section]:
    """Parses a format code into its sections."""
    if len(code) > CODE_CHARACTERS_MAX:
        raise UnsupportedFormatError(code)
    sections = [_Section()]
    for token in _CODE_TOKEN.findall(code):
        if token == ";":
            sections.append(_Section())
        else:
            _add_token(sections[-1], token)
    return sections


def _add_token(section: _Section, token: str) -> None:
    if len(token) == 1 or _ELAPSED.fullmatch(token):
        section.pattern += token
    elif token[0] in '"\\':
        _add_literal(section, token[1:-1] if token[0] == '"' else token[1])
    elif found := _CONDITION.fullmatch(token):
        section.condition = (found[1], Decimal(found[2]))
    elif found := _CURRENCY_AND_LOCALE.fullmatch(token):
        _add_literal(section, found[1])
        section.is_english = _is_english(found[2])
    elif not (token[0] in "_*" or _COLOUR.fullmatch(token)):
        raise UnsupportedFormatError(token)


def _add_literal(section: _Section, text: str) -> None:
    section.pattern += _LITERAL
    section.literals.append(text)


def _is_english(locale: str) -> bool:
    """Returns whether a locale, given as a tag such as `en-US` or an id such as `409`, is English.

    The system's language counts as English. Raises UnsupportedFormatError for another calendar or
    other digits.
    """
    if "," in locale:
        raise UnsupportedFormatError(locale)
    if not re.fullmatch("[0-9A-F]+", locale, re.I):
        return locale.lower().startswith(("en", "x-sys")) or not locale
    number = int(locale, 16)
    language = number & 0x3FF
    calendar = (number >> 16) & 0xFF
    digits = number >> 24
    if calendar > _GREGORIAN_MAX or digits > _WESTERN_DIGITS_MAX:
        raise UnsupportedFormatError(locale)
    return language in (0, _ENGLISH)


def _decimal(value: float) -> Decimal:
    return Decimal(value if isinstance(value, int) else f"{value:.{SIGNIFICANT_DIGITS}g}")


def _general(number: Decimal) -> str:
    is_extreme = not -10 < number.adjusted() < 20
    return format(number, "E" if is_extreme else "f")


def _filled(pattern: str, number: Decimal) -> str:
    """Fills the placeholders of a pattern with a number that is not negative."""
    if _GENERAL.search(pattern):
        return _GENERAL.sub(_general(number), pattern)
    if not _PLACE.search(pattern):
        return pattern
    pattern, num_groupings = _GROUPING.subn("", pattern)
    num_thousands = sum(map(len, _SCALING.findall(pattern)))
    pattern = _SCALING.sub("", pattern)
    # Each percent sign multiplies by 100, and each trailing comma divides by 1000.
    number = number.scaleb(2 * pattern.count("%") - 3 * num_thousands)
    scientific_parts = _EXPONENT.fullmatch(pattern)
    if scientific_parts:
        return _scientific(scientific_parts, number)
    fraction_parts = _FRACTION.fullmatch(pattern)
    if fraction_parts:
        return _fraction(fraction_parts, number)
    return _fixed(pattern, number, is_grouped=num_groupings > 0)


def _fixed(pattern: str, number: Decimal, *, is_grouped: bool = False) -> str:
    """Fills a pattern of fixed-point notation, such as `0.00`."""
    before, point, after = pattern.partition(".")
    num_decimals = len(_PLACE.findall(after))
    whole, _, decimals = f"{number:.{num_decimals}f}".partition(".")
    after = _decimals(after, decimals)
    if decimals and not re.search(r"\d", after):
        point = ""  # Only Excel keeps a point without decimals, as in "42.".
    return _whole(before, whole, is_grouped=is_grouped) + point + after


def _whole(pattern: str, digits: str, *, is_grouped: bool = False) -> str:
    """Fills the places before the point, from the right. The first takes all remaining digits."""
    pieces = _PLACE.split(pattern if _PLACE.search(pattern) else pattern + "#")
    # The places are at the odd indexes. From the first 0 on, each must show a digit.
    num_required = len("".join(pieces[1::2]).lstrip("#?"))
    remaining = list(digits.lstrip("0").zfill(num_required))
    if is_grouped:
        for index in range(len(remaining) - 4, -1, -3):
            remaining[index] += ","
    for index in range(len(pieces) - 2, 1, -2):
        pieces[index] = remaining.pop() if remaining else ""
    pieces[1] = "".join(remaining)
    return "".join(pieces)


def _decimals(pattern: str, digits: str) -> str:
    """Fills the places after the point. Trailing zeros stay only where the pattern has a 0."""
    num_required = len("".join(_PLACE.findall(pattern)).rstrip("#?"))
    shown = iter(digits.rstrip("0").ljust(num_required, "0"))
    return _PLACE.sub(lambda _: next(shown, ""), pattern)


def _scientific(parts: re.Match[str], number: Decimal) -> str:
    """Fills a pattern of scientific notation, such as `0.00E+00`."""
    mantissa, letter, plus, exponent_pattern = parts.groups()
    before, _, after = mantissa.partition(".")
    num_whole = len(_PLACE.findall(before))

    def exponent_of(value: Decimal) -> int:
        if "#" in before:  # Engineering notation: the exponent is a multiple of `num_whole`.
            return value.adjusted() // num_whole * num_whole
        return value.adjusted() - num_whole + 1 if value else 0

    # Rounding may carry into another digit, as from 9.999 to 10.00.
    last_place = Decimal(1).scaleb(exponent_of(number) - len(_PLACE.findall(after)))
    exponent = exponent_of(number.quantize(last_place)) if number else 0
    sign = "-" if exponent < 0 else plus.strip("-")
    digits = _fixed(mantissa, number.scaleb(-exponent))
    return digits + letter + sign + _whole(exponent_pattern, str(abs(exponent)))


def _fraction(parts: re.Match[str], number: Decimal) -> str:
    """Fills the pattern of a fraction, such as `# ?/?` or `?/16`."""
    before, _, divisor, after = parts.groups()
    if divisor[0] in "0#?":
        nearest = Fraction(number).limit_denominator(10 ** len(divisor) - 1)
        numerator, denominator = nearest.as_integer_ratio()
    else:
        denominator = int(divisor)
        numerator = int((number * denominator).to_integral_value())
    if not _PLACE.search(before):
        return f"{before}{numerator}/{denominator}{after}"
    whole, numerator = divmod(numerator, denominator)
    if not numerator:
        if not whole:  # Zero is shown as 0, and not as an empty cell.
            before = before.replace("#", "0", 1)
        return _whole(before, str(whole)).rstrip(" ") + after
    return f"{_whole(before, str(whole))}{numerator}/{denominator}{after}"


def _is_date_pattern(pattern: str) -> bool:
    others, num_fields = _DATE_FIELD.subn("", pattern)
    return num_fields > 0 and not _OF_NUMBERS.search(others)


def _filled_date_pattern(section: _Section, days: Decimal, epoch: datetime) -> str:
    """Fills in a date pattern's fields.

    As in Excel, the seconds are rounded, and the larger units are truncated.
    """
    if days < 0 or _OF_OTHER_CALENDARS.search(section.pattern):
        raise UnsupportedFormatError(section.pattern)
    pieces = _DATE_FIELD.split(section.pattern)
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
