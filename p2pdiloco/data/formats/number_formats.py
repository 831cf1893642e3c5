"""Writes a value as a spreadsheet shows it under its number format: 42 under `0000` is 0042.

A workbook does not record its author's regional settings, so the separators are the English ones.
openpyxl does not apply formats, and the libraries that do are unmaintained or get usual ones wrong.
"""

import re
from datetime import datetime
from decimal import ROUND_HALF_UP, Decimal, localcontext
from fractions import Fraction

from p2pdiloco.data.formats.date_formats import filled_date_pattern, is_date_pattern
from p2pdiloco.data.formats.format_codes import (
    UnsupportedFormatError,
    section_for_number,
    section_for_text,
)

SIGNIFICANT_DIGITS = 15
"""The digits that spreadsheets show at most, which hides the rounding errors of their
arithmetic."""

_PLACE = re.compile("([0#?])")
_GENERAL = re.compile("general", re.I)
_GROUPING = re.compile("(?<=[0#?]),+(?=[0#?])")
_SCALING = re.compile("(?<=[0#?.]),+")
_EXPONENT = re.compile("(.*[0#?.])(e)([+-])(.*)", re.I | re.S)
_FRACTION = re.compile(r"(.*?)([0#?]+)/([1-9]\d*|[0#?]+)(.*)", re.S)


def formatted_number(value: float, code: str, epoch: datetime) -> str:
    """Returns the text of a number in the format `code`, or raises UnsupportedFormatError.

    Dates are counted in days from `epoch`.
    """
    if code == "General":  # Most cells have no format, and this is several times as fast.
        return general_number(value)
    number = _decimal(value)
    try:
        with localcontext(rounding=ROUND_HALF_UP):
            section, needs_sign = section_for_number(code, number)
            if is_date_pattern(section.pattern):
                return section.with_literals(filled_date_pattern(section, number, epoch))
            filled = _filled(section.pattern, abs(number))
    except ArithmeticError as error:  # such as a date after the year 9999
        raise UnsupportedFormatError(code) from error
    sign = "-" if needs_sign and re.search("[1-9]", filled) else ""
    return sign + section.with_literals(filled)


def formatted_text(text: str, code: str) -> str:
    """Returns the text with any literals that its format adds, or raises UnsupportedFormatError."""
    section = section_for_text(code)
    if section is None:
        return text
    return section.with_literals(section.pattern).replace("@", text)


def general_number(value: float) -> str:
    """Returns the text of a number without a format, in a column that is wide enough for it."""
    return _general(_decimal(value))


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
