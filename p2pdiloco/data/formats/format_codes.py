"""Parses the code of a spreadsheet's number format, such as `#,##0.00;[Red](#,##0.00)`.

The grammar is that of ECMA-376, part 1, section 18.8.31. Colours and padding are dropped, because
they are no part of a cell's text.
"""

import operator
import re
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache

CODE_CHARACTERS_MAX = 255
"""Excel accepts no longer code."""

_LITERAL = "\0"
"""Stands for quoted text in a pattern. XML cannot hold this character, so no code has it."""

_TOKEN = re.compile(r'"[^"]*"|[\\_*].|\[[^\]]*\]|.', re.DOTALL)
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


class UnsupportedFormatError(ValueError):
    """A number cannot be written as its format says."""


@dataclass(slots=True)
class Section:
    """One of the parts of a code that semicolons separate."""

    pattern: str = ""
    """The placeholders and punctuation, with one character for each of the `literals`."""
    literals: list[str] = field(default_factory=list)
    condition: tuple[str, Decimal] | None = None
    is_english: bool = True
    """False if the names of months and days are those of another language."""

    def with_literals(self, filled_pattern: str) -> str:
        """Returns the text of the cell, from the pattern whose placeholders have been filled."""
        pieces = zip(filled_pattern.split(_LITERAL), [*self.literals, ""], strict=True)
        return "".join(piece + literal for piece, literal in pieces).strip()


def section_for_number(code: str, number: Decimal) -> tuple[Section, bool]:
    """Returns the section that shows the number, and whether a minus sign must precede it."""
    sections = [each for each in _sections(code)[:3] if "@" not in each.pattern]
    if not sections:
        return Section("General"), number < 0
    for section, default in zip(sections, _default_conditions(sections), strict=True):
        condition = section.condition or default
        if condition is None:
            return section, number < 0
        comparison, limit = condition
        if _COMPARISONS[comparison](number, limit):
            is_for_negatives = comparison in ("<", "<=", "=") and limit <= 0
            return section, number < 0 and not is_for_negatives
    return Section("General"), number < 0


def section_for_text(code: str) -> Section | None:
    """Returns the section in which `@` stands for a cell's text, if the code has one."""
    last = _sections(code)[-1]
    return last if "@" in last.pattern else None


def _default_conditions(sections: list[Section]) -> list[tuple[str, Decimal] | None]:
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
def _sections(code: str) -> list[Section]:
    """Parses a format code into its sections."""
    if len(code) > CODE_CHARACTERS_MAX:
        raise UnsupportedFormatError(code)
    sections = [Section()]
    for token in _TOKEN.findall(code):
        if token == ";":
            sections.append(Section())
        else:
            _add_token(sections[-1], token)
    return sections


def _add_token(section: Section, token: str) -> None:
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


def _add_literal(section: Section, text: str) -> None:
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
