"""Formats ids, durations and untrusted text for logs, terminals and pages."""

SHORT_ID_CHARS = 8
"""The number of characters of a peer id that people see."""


def short_id(peer: str) -> str:
    """Returns the last characters of a peer id, because all ids have the same beginning."""
    return peer[-SHORT_ID_CHARS:]


def printable(text: str, replacement: str = " ") -> str:
    """Replaces unprintable characters, since control characters could manipulate a terminal."""
    return "".join(c if c.isprintable() else replacement for c in text)


def escaped(text: str) -> str:
    """Writes control characters and stray bytes as Python's escapes."""
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def duration(s: float) -> str:
    """Formats seconds like "40 ms", "4 min" or "2 h 5 min". Minutes are rounded down."""
    if 0 < s < 0.0995:
        return f"{s * 1000:.0f} ms"
    if s < 60:
        return f"{s:.2g} s"
    hours, minutes = divmod(int(s // 60), 60)
    if hours >= 24:
        return f"{hours // 24} d {hours % 24} h"
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"


def rough_duration(s: float) -> str:
    """Formats an estimated time, rounded to the smallest unit shown and to at least a second."""
    if s < 60:
        unit_s = 1
    elif s < 86400:
        unit_s = 60
    else:
        unit_s = 3600
    return duration(max(1, unit_s * round(s / unit_s)))


def estimated_duration(s: float) -> str:
    """Formats a forecast like "3 min 25 s". Rounding changes one of 10 s or more by at most 5 %."""
    if not 60 <= s < 600:
        return rough_duration(s)
    minutes, seconds = divmod(5 * round(s / 5), 60)
    return f"{minutes} min {seconds} s" if seconds else f"{minutes} min"


def percent_of(merged: int, end: int) -> float:
    """Returns the progress towards `end`, rounded down to a tenth, and at most 100."""
    return min(100.0, 1000 * merged // end / 10)


def progress_words(merged: int, end: int | None, unit: str) -> str:
    """Describes a run's progress. Its last merges may take it past the end, which is left out."""
    if not end:
        return f"{merged:,} {unit}s merged"
    of_end = f" of {end:,}" if merged <= end else ""
    return f"{percent_of(merged, end):g} %, {merged:,}{of_end} {unit}s merged"
