"""Turns a stream of bytes into text with plain line ends. No byte is ever replaced or dropped.

A file is read as ASCII until a chunk shows that it is not. Its encoding is then the first of these:

1. UTF-8, if the bytes are mostly valid UTF-8, and show no sign of UTF-16 or ISO 2022.
2. UTF-8, UTF-16 or UTF-32, if chardet detects one of them.
3. The spec's `data.encoding`.
4. Any other guess of chardet, which is noted in the report.

A file that chardet takes for binary is refused, even if `data.encoding` is set.
"""

import codecs
import io
from collections.abc import Iterable, Iterator
from itertools import count
from typing import IO

from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX, TOO_LARGE, NotDataError
from p2pdiloco.data.records import Change, DataReport
from p2pdiloco.errors import UserError

BINARY_CHARACTERS = 8000
"""As in git, a file is binary if it has a NUL among this many first characters."""

_BINARY = "a binary file; if it is text, save it as UTF-8 without NUL and control bytes"
_BYTE_ORDER_MARK = "\ufeff"


class TextDecoder:
    """Decodes one file in chunks. Its first chunk that is not ASCII decides the encoding."""

    def __init__(self, place: str, configured: str | None, report: DataReport) -> None:
        self.encoding = "UTF-8"
        self._place = place
        self._configured = configured
        self._report = report
        self._decoder: codecs.IncrementalDecoder | None = None
        self._line = 1

    def chunks(self, stream: IO[bytes]) -> Iterator[str]:
        """Yields the text in chunks, without a byte order mark."""
        newlines = io.IncrementalNewlineDecoder(None, translate=True)
        chunk = stream.read(CHUNK_BYTES)
        for number in count():
            following = stream.read(CHUNK_BYTES)
            if self._decoder is None and not _is_plain_ascii(chunk):
                self.encoding = self._encoding_of(chunk + following)
                self._decoder = codecs.getincrementaldecoder(self.encoding)()
            is_last = not following
            text = newlines.decode(self._decode(chunk, is_last), is_last)
            if number == 0 and "\0" in text[:BINARY_CHARACTERS]:
                raise NotDataError(self._place, _BINARY)
            if "\0" in text:
                line = self._line + text.count("\n", 0, text.index("\0"))
                raise UserError(f"{self._place}, line {line}: NUL bytes in the text; remove them")
            self._line += text.count("\n")
            yield text if number else text.lstrip(_BYTE_ORDER_MARK)
            if is_last:
                return
            chunk = following

    def _encoding_of(self, sample: bytes) -> str:
        """Returns the encoding of a file, by the order in the module's docstring."""
        if _is_mostly_utf8(sample) and not _may_be_utf16_or_iso2022(sample):
            return "UTF-8"
        import chardet

        if not _may_be_utf16_or_iso2022(sample):
            # Lines in ASCII would only dilute the evidence.
            sample = b"".join(line for line in sample.splitlines(True) if not line.isascii())
        found = chardet.detect(
            sample, prefer_superset=True, compat_names=False, no_match_encoding=None
        )["encoding"]
        if found is None:
            if self._line == 1:
                raise NotDataError(self._place, _BINARY)
            return "UTF-8"  # The start was text, so decoding names the line of the damage.
        if found.startswith(("utf-8", "utf-16", "utf-32")):
            return found.upper()
        if self._configured:
            return self._configured
        guess = f"the encoding was guessed to be {found} (data.encoding names another)"
        self._report.note([Change(guess)], self._place)
        return found

    def _decode(self, chunk: bytes, is_last: bool) -> str:
        try:
            return self._decoder.decode(chunk, is_last) if self._decoder else chunk.decode("ascii")
        except UnicodeError as error:
            before = error.object[: error.start] if isinstance(error, UnicodeDecodeError) else b""
            line = self._line + before.decode(self.encoding, errors="replace").count("\n")
            raise UserError(
                f"{self._place}, line {line}: bytes that are not {self.encoding}; the file is "
                "damaged or mixes encodings, or data.encoding is wrong; save all of it as UTF-8"
            ) from error


def check_encoding(name: str) -> None:
    """Refuses a value of data.encoding that names no text encoding."""
    try:
        b"text".decode(name, errors="replace")
    except LookupError, ValueError:
        raise UserError(f'data.encoding: expected a name such as "cp1252", got "{name}"') from None


def split_lines(chunks: Iterable[str], place: str) -> Iterator[str]:
    """Yields the lines with their ends, and refuses one that is longer than a row may be.

    Files that were joined into one have byte order marks at their starts, which are dropped.
    """
    pending = ""
    number = 1
    for chunk in chunks:
        lines = chunk.split("\n")
        lines[0] = pending + lines[0]
        if len(lines[0]) > ROW_CHARACTERS_MAX:
            raise UserError(f"{place}, line {number}: {TOO_LARGE}")
        pending = lines.pop()
        number += len(lines)
        yield from (line.lstrip(_BYTE_ORDER_MARK) + "\n" for line in lines)
    if pending:
        yield pending.lstrip(_BYTE_ORDER_MARK)


def _is_plain_ascii(chunk: bytes) -> bool:
    return not _may_be_utf16_or_iso2022(chunk) and chunk.isascii()


def _may_be_utf16_or_iso2022(sample: bytes) -> bool:
    """Returns whether a sample has a NUL byte, or an escape sequence of ISO 2022.

    These encodings write other scripts with bytes below 128, so such a file could pass for ASCII.
    """
    return b"\0" in sample or b"\x1b$" in sample


def _is_mostly_utf8(sample: bytes) -> bool:
    """Returns whether a sample is UTF-8 but for some damage, which any guess would garble."""
    valid = sample.decode(errors="ignore")
    num_invalid = len(sample) - len(valid.encode())
    num_not_ascii = len(valid) - len(valid.encode("ascii", errors="ignore"))
    return num_not_ascii >= num_invalid
