"""Encodes the tokens that people paste, such as invites: msgpack and a checksum, in base64url."""

import base64
import re
import unicodedata
from hashlib import blake2b

import msgpack

INVITE_MENTION = re.compile(r"p2pdiloco\s*(?::|%3A)", re.IGNORECASE)
"""Matches an invite's prefix, also in another case, with space before the colon, or URL-encoded."""

_CHECKSUM_BYTES = 4
_MARKUP = re.compile(r"\x1b\[[\d;]*[A-Za-z~]|&[a-z]{2,4};|</?(?:br|wbr|p|div) ?/?>|\\r|\\n")
"""Matches a terminal's colour codes, and the line breaks and entities of HTML and JSON."""
_DASHES = str.maketrans(dict.fromkeys("\u2010\u2012\u2013\u2212", "-") | {"\u2014": "--"})
"""Undoes the dashes that editors and phones put in place of one hyphen or two."""


def plain(text: str) -> str:
    """Removes the markup and the invisible characters that chats and mails add."""
    visible = "".join(c for c in text if unicodedata.category(c) != "Cf")
    return _MARKUP.sub(" ", unicodedata.normalize("NFKC", visible).translate(_DASHES))


def mentions_invite(text: str) -> bool:
    return INVITE_MENTION.search(plain(text)) is not None


def undamaged_start(text: str) -> str | None:
    """Returns the token at the start of `text`, or None if there is none with a valid checksum.

    Characters outside the base64url alphabet are ignored.
    """
    letters = re.sub(r"[^A-Za-z0-9_-]", "", text)
    raw = _decode(letters)
    unpacker = msgpack.Unpacker()
    unpacker.feed(raw)
    try:
        unpacker.skip()
    except ValueError, msgpack.UnpackException:
        return None
    encoded = encode(raw[: unpacker.tell()])
    return encoded if letters.startswith(encoded) else None


def encode(packed: bytes) -> str:
    """Returns the token of one msgpack value."""
    return base64.urlsafe_b64encode(packed + _checksum(packed)).decode().rstrip("=")


def content_of(token: str) -> bytes:
    """Returns the msgpack of an undamaged token."""
    return _decode(token)[:-_CHECKSUM_BYTES]


def _decode(letters: str) -> bytes:
    """Decodes base64, dropping a last letter that is alone in its group and so holds no byte."""
    whole = letters[:-1] if len(letters) % 4 == 1 else letters
    return base64.urlsafe_b64decode(whole + "=" * (-len(whole) % 4))


def _checksum(packed: bytes) -> bytes:
    return blake2b(packed, digest_size=_CHECKSUM_BYTES).digest()
