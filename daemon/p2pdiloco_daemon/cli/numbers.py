"""argparse types for numeric options."""

import sys
from argparse import ArgumentTypeError
from collections.abc import Callable
from contextlib import suppress


def count_of(unit: str, most: int | None = None) -> Callable[[str], int]:
    def count(text: str) -> int:
        if text.isdecimal() and 1 <= int(text) <= (most or sys.maxsize):
            return int(text)
        expected = f"1 to {most} {unit}" if most else f"a number of {unit} from 1"
        raise ArgumentTypeError(f"expected {expected}, got {text!r}")

    return count


def positive_number_of(unit: str) -> Callable[[str], float]:
    def number(text: str) -> float:
        with suppress(ValueError):
            if 0 < float(text) <= 1e6:
                return float(text)
        raise ArgumentTypeError(f"expected a number of {unit} above 0, got {text!r}")

    return number
