"""Parses the digest with which a member agrees to a run's code."""

import argparse
import re

PREFIX_DIGITS_MIN = 12
"""The fewest hex digits that identify the code, as in the short ids of git and Docker."""


def digest_prefix(text: str) -> str:
    """Parses the value of `--allow-code` into lower-case hex digits."""
    digits = text.strip().lower().removeprefix("sha256:")
    if not re.fullmatch(rf"[0-9a-f]{{{PREFIX_DIGITS_MIN},64}}", digits):
        raise argparse.ArgumentTypeError(
            f"expected the SHA-256 of the run's code, or at least its first {PREFIX_DIGITS_MIN} "
            f"hex digits, got {text!r:.80}"
        )
    return digits
