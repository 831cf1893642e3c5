"""Parsers of the numbers that options take."""

import re
import sys
from argparse import ArgumentTypeError
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal

_TOKEN_COUNT = re.compile(r"([0-9]{1,20}(?:\.[0-9]{1,20})?(?:e[0-9]{1,2})?)([kmbgt]?)")
_THOUSANDS_SEPARATOR = re.compile(r"[,_](?=[0-9]{3}\b|[0-9]{3}_)")
_SCALES = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}


def count_of(unit: str, most: int | None = None) -> Callable[[str], int]:
    """Returns an argparse type for a whole number from 1 to `most`. Its error names `unit`."""

    def count(text: str) -> int:
        if text.isdecimal() and 1 <= int(text) <= (most or sys.maxsize):
            return int(text)
        expected = f"1 to {most} {unit}" if most else f"a number of {unit} from 1"
        raise ArgumentTypeError(f"expected {expected}, got {text!r}")

    return count


def positive_number_of(unit: str) -> Callable[[str], float]:
    """Returns an argparse type for a number above 0, up to a million. Its error names `unit`."""

    def number(text: str) -> float:
        with suppress(ValueError):
            if 0 < float(text) <= 1e6:
                return float(text)
        raise ArgumentTypeError(f"expected a number of {unit} above 0, got {text!r}")

    return number


def token_count(text: str) -> int:
    """Parses a number of tokens, written as 50000000, 50,000,000, 50M or 5e7."""
    plain = _THOUSANDS_SEPARATOR.sub("", text.lower())
    match = _TOKEN_COUNT.fullmatch(plain)
    if match:
        number, suffix = match.groups()
        count = Decimal(number) * _SCALES[suffix]
        if 1 <= count < 1 << 62 and count == int(count):
            return int(count)
    raise ArgumentTypeError(f"expected a number of tokens such as 500k, 50M or 1.5B, got {text!r}")


def kept_version(text: str) -> int:
    """Parses the version of a state that the bootstrap peer has kept."""
    if not re.fullmatch(r"v?[0-9]{1,16}", text):
        raise ArgumentTypeError(
            f"expected a version that `p2pdiloco rollback` lists, such as 120, got {text!r}"
        )
    return int(text.removeprefix("v"))
