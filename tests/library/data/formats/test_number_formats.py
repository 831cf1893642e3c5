"""A number is written as a spreadsheet shows it."""

import random
from contextlib import suppress
from datetime import datetime

import pytest

from p2pdiloco.data.formats.number_formats import (
    UnsupportedFormatError,
    formatted_number,
    formatted_text,
)

EPOCH = datetime(1899, 12, 30)
THURSDAY_AFTERNOON = 45323 + (13 * 3600 + 45 * 60 + 40) / 86_400
ACCOUNTING = r'_("$"* #,##0.00_);_("$"* \(#,##0.00\);_("$"* "-"??_);_(@_)'
PHONE = r"[<=9999999]###\-####;\(###\)\ ###\-####"


@pytest.mark.parametrize(
    ("value", "code", "shown"),
    [
        (0.1 + 0.2, "General", "0.3"),
        (0.00001, "General", "0.00001"),
        (-3.0, "@", "-3"),
        (42, "0000", "0042"),
        (12345, "0000", "12345"),
        (42, '"INV-"00000', "INV-00042"),
        (12345678, "000-00-0000", "012-34-5678"),
        (10203, r"00\.00\.00", "01.02.03"),
        (2.5, "0", "3"),
        (1.005, "0.00", "1.01"),
        (-0.001, "0.00", "0.00"),
        (0.5, "#.0##", ".5"),
        (42, "0.##", "42"),
        (0.075, "0.0%", "7.5%"),
        (7, r"0\%", "7%"),
        (-1234567.891, "#,##0.00", "-1,234,567.89"),
        (1234567, '0.0,,"M"', "1.2M"),
        (-1234.5, "[$£-809]#,##0.00", "-£1,234.50"),
        (19.9, r"#,##0.00\ [$€-407]", "19.90 €"),
        (-5, ACCOUNTING, "$(5.00)"),
        (0, ACCOUNTING, "$-"),
        (-5, "0;[Red]0", "5"),
        (0, '"Yes";"Yes";"No"', "No"),
        (2, '[=1]"low";[=2]"high";General', "high"),
        (5551234, PHONE, "555-1234"),
        (5551234567, PHONE, "(555) 123-4567"),
        (3, 'General" pcs"', "3 pcs"),
        (99999, "0.00E+00", "1.00E+05"),
        (0.075, "##0.0E+0", "75.0E-3"),
        (2.5, "# ?/?", "2 1/2"),
        (0.25, "# ?/8", "2/8"),
        (0, "# ?/?", "0"),
        (THURSDAY_AFTERNOON, "dd.mm.yyyy", "01.02.2024"),
        (THURSDAY_AFTERNOON, "[$-409]dddd, mmm d, yy;@", "Thursday, Feb 1, 24"),
        (THURSDAY_AFTERNOON, 'yyyy"年"m"月"d"日"', "2024年2月1日"),
        (THURSDAY_AFTERNOON, "M/D/YYYY H:MM", "2/1/2024 13:45"),
        (THURSDAY_AFTERNOON, "h:mm AM/PM", "1:45 PM"),
        (THURSDAY_AFTERNOON, "mm:ss.0", "45:40.0"),
        (1.75, "[h]:mm:ss", "42:00:00"),
    ],
)
def test_a_number_is_shown_as_its_format_says(value: float, code: str, shown: str) -> None:
    assert formatted_number(value, code, EPOCH) == shown


@pytest.mark.parametrize(
    ("code", "shown"), [("0000", " a@b "), ("@", " a@b "), ('"No. "@', "No.  a@b ")]
)
def test_a_text_changes_only_by_what_its_format_adds(code: str, shown: str) -> None:
    assert formatted_text(" a@b ", code) == shown


@pytest.mark.parametrize(
    ("value", "code"),
    [
        (45323, "[$-407]d. mmmm yyyy"),
        (45323, "[$-411]ggge.m.d"),
        (45323, "[$-107041E]d/m/yyyy"),
        (42, "[DBNum1]General"),
        (-1, "yyyy"),
        (1e300, "yyyy"),
    ],
)
def test_what_cannot_be_shown_is_not_guessed(value: float, code: str) -> None:
    with pytest.raises(UnsupportedFormatError):
        formatted_number(value, code, EPOCH)


def test_no_code_raises_another_error() -> None:
    chance = random.Random(0)
    pieces = [*'00##?.,%/;@"\\_*[]-8 ymdhs', "E+", "[h]", "[<1]", "[$-", "General", "AM/PM"]
    for _ in range(3000):
        code = "".join(chance.choices(pieces, k=chance.randint(1, 8)))
        with suppress(UnsupportedFormatError):
            formatted_number(chance.choice([0, -0.5, 42, 1e300, 1e-300, 45323.6]), code, EPOCH)
            formatted_text("a", code)
