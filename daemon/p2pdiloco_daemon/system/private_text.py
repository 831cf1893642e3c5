"""Marks the parts of a message that may quote the data, so that no log keeps them.

People attach logs to bug reports. A terminal therefore shows a marked part, and a log has a
placeholder for it. The marks are characters, so they stay with the text when it is put into another
message or sent to a supervisor.
"""

import re

from p2pdiloco.display import printable

LEFT_OUT = "(left out, since it may quote the data)"

_START = "\x02"
_END = "\x03"
_LINE = re.compile(r"[^\n]+")
_BETWEEN_MARKS = re.compile(rf"[^{_START}{_END}]+")
_MARKED_LINE = rf"{_START}[^{_END}\n]*{_END}?"
"""The end mark is missing where a message was shortened."""
_MARKED_LINES = re.compile(rf"{_MARKED_LINE}(?:\s*{_MARKED_LINE})*")


def private(text: object) -> str:
    """Marks the text. Each line has its own marks, since messages are often split into lines."""
    return _LINE.sub(lambda line: f"{_START}{line[0]}{_END}", unmarked(str(text)))


def printable_message(message: str) -> str:
    """Replaces unprintable characters as `printable` does, but keeps the marks."""
    return _BETWEEN_MARKS.sub(lambda part: printable(part[0]), message)


def unmarked(message: str) -> str:
    """Returns the whole message, for the user's eyes."""
    return message.replace(_START, "").replace(_END, "")


def redacted(message: str) -> str:
    """Returns the message without its marked parts, for a log."""
    return _MARKED_LINES.sub(LEFT_OUT, message)
