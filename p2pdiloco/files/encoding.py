"""Recognizes the Unicode encodings from the first bytes of a file."""

_WIDE = {"UTF-32-LE": (4, 2), "UTF-32-BE": (4, 1), "UTF-16-LE": (2, 1), "UTF-16-BE": (2, 0)}
"""For each wide encoding: the bytes per code unit, and the index of a byte that is zero in every
Latin letter, space and line end."""


def unicode_encoding(head: bytes) -> str | None:
    """Returns the encoding that a byte order mark or the pattern of zero bytes shows, if any."""
    for encoding in ("UTF-8", *_WIDE):
        if head.startswith("\ufeff".encode(encoding)):
            return encoding
    sample = head[:4096]
    for encoding, (width, high) in _WIDE.items():
        num_zeros = sample[high::width].count(0)
        num_low_zeros = sample[0 if encoding.endswith("LE") else width - 1 :: width].count(0)
        if num_zeros > max(1, 4 * num_low_zeros, len(sample) // width // 16):
            text = sample.decode(encoding, errors="replace")[:-1]
            num_odd = sum(not (c.isprintable() or c.isspace()) for c in text)
            if "\ufffd" not in text and num_odd <= len(text) // 50:
                return encoding
    return None
