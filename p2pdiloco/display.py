"""Formats ids and untrusted text for logs, terminals and pages."""

SHORT_ID_CHARS = 8


def short_id(peer: str) -> str:
    """Returns the end of a peer id. All ids begin alike."""
    return peer[-SHORT_ID_CHARS:]


def printable(text: str, replacement: str = " ") -> str:
    """Replaces the control characters, which could steer a terminal."""
    return "".join(c if c.isprintable() else replacement for c in text)


def escaped(text: str) -> str:
    """Writes control characters and stray bytes as Python's escapes."""
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)
