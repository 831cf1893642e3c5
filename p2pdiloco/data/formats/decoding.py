"""Decodes a byte stream: detects the encoding and normalizes line ends."""

import codecs
import io
import re
from collections.abc import Iterable, Iterator
from typing import IO

from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX, TOO_LARGE, NotDataError
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.files.encoding import unicode_encoding

_CONTROL = re.compile("[\x00-\x06\x0e-\x19\x1c-\x1f]")
_NOT_ASCII = re.compile(rb"[\x80-\xff]")
_LEGACY = (
    *("cp1252", "cp1250", "cp1251", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp874"),
    *("iso8859_2", "koi8_r", "cp850", "cp866", "mac_roman"),
    *("cp932", "euc_jp", "gb18030", "big5", "cp949"),
)
"""The encodings that may be guessed. A guess of a rarer one would be wrong more often than
right."""

_WESTERN_ALPHABETS = ("àâçéèêëîïôœùûü", "äöüßé", "áéíñóúüªº", "áâãàçéêíóôõúªº", "àèéìòù", "åäöæøé")


class TextDecoder:
    """Decodes one file in chunks, without replacing or dropping any byte.

    As long as the file is ASCII, its encoding stays undecided. The first other bytes decide it.
    """

    def __init__(self, place: str, configured: str | None, report: DataReport) -> None:
        self.encoding = "UTF-8"
        self._place = place
        self._configured = configured
        self._report = report
        self._decoder: codecs.IncrementalDecoder | None = None
        self._line = 1

    def chunks(self, stream: IO[bytes]) -> Iterator[str]:
        """Yields the text in chunks, with normalized line ends and without a byte order mark."""
        newlines = io.IncrementalNewlineDecoder(None, translate=True)
        chunk = stream.read(CHUNK_BYTES)
        self._begin(chunk)
        is_first = True
        while chunk:
            following = stream.read(CHUNK_BYTES)
            if self._decoder is None and not chunk.isascii():
                self._use(self._choose(chunk + following))
            is_last = not following
            text = newlines.decode(self._decode(chunk, is_last), is_last)
            if "\0" in text:
                line = self._line + text.count("\n", 0, text.index("\0"))
                raise UserError(f"{self._place}, line {line}: NUL bytes in the text; remove them")
            self._line += text.count("\n")
            yield text.lstrip("\ufeff") if is_first else text
            chunk = following
            is_first = False

    def _begin(self, head: bytes) -> None:
        """Detects encodings such as UTF-16 that do not extend ASCII, and refuses binary files."""
        encoding = unicode_encoding(head)
        name = codecs.lookup(self._configured or "utf-8").name
        is_wide = name.startswith(("utf-16", "utf-32")) and (b"\0" in head or not _is_utf8(head))
        only_looks_like_ascii = name.startswith("iso2022") and head.isascii()
        if encoding is None and (is_wide or only_looks_like_ascii):
            encoding = self._configured
        sample = head[:8192].decode(encoding or "latin-1", errors="replace")
        if "\0" in sample or len(_CONTROL.findall(sample)) > 1 + len(sample) // 50:
            cause = "a binary file; if it is text, save it as UTF-8 without NUL and control bytes"
            raise NotDataError(self._place, cause)
        if encoding:
            self._use(encoding)

    def _use(self, encoding: str) -> None:
        self.encoding = encoding
        self._decoder = codecs.getincrementaldecoder(encoding)()

    def _choose(self, sample: bytes) -> str:
        """Returns UTF-8, the configured encoding or a clear guess, or else raises UserError."""
        if _is_utf8(sample):
            return "UTF-8"
        if self._configured:
            return self._configured
        candidates = _likely_encodings(sample)
        if len(candidates) != 1:
            perhaps = f" (perhaps {' or '.join(candidates[:4])})" if candidates else ""
            raise UserError(
                f"{self._place}: not UTF-8, and its encoding is uncertain{perhaps}; "
                "name it in data.encoding, or save the file as UTF-8"
            )
        guess = f"the encoding was guessed to be {candidates[0]}; set data.encoding to be sure"
        self._report.warn(guess, self._place)
        return candidates[0]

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
    except (LookupError, ValueError):
        raise UserError(f'data.encoding: expected a name such as "cp1252", got "{name}"') from None


def split_lines(chunks: Iterable[str], place: str) -> Iterator[str]:
    """Yields the lines with their ends, and refuses one that is longer than a row may be."""
    pending = ""
    number = 1
    for chunk in chunks:
        lines = chunk.split("\n")
        lines[0] = pending + lines[0]
        if len(lines[0]) > ROW_CHARACTERS_MAX:
            raise UserError(f"{place}, line {number}: {TOO_LARGE}")
        pending = lines.pop()
        number += len(lines)
        yield from (line + "\n" for line in lines)
    if pending:
        yield pending


def _is_utf8(sample: bytes) -> bool:
    """Returns whether a sample is UTF-8, perhaps with a few damaged bytes.

    A damaged sample still counts, because another encoding would garble its valid characters.
    """
    valid = sample.decode(errors="ignore")
    num_invalid = len(sample) - len(valid.encode())
    num_not_ascii = len(valid) - len(valid.encode("ascii", errors="ignore"))
    return num_not_ascii >= num_invalid


def _likely_encodings(sample: bytes) -> list[str]:
    """Returns the likeliest legacy encodings. There are several if they fit about equally well."""
    from charset_normalizer import from_bytes

    lines = [line for line in sample.splitlines() if not line.isascii()][:200]
    matches = from_bytes(b"\n".join(lines), cp_isolation=list(_LEGACY), preemptive_behaviour=False)
    best = matches.best()
    if best is None:
        return []
    close = [
        match
        for match in matches
        if match.chaos <= best.chaos + 0.05 and match.coherence >= best.coherence - 0.1
    ]
    # The Latin code pages often tie, because most of a text is ASCII in each of them.
    if any("cp1252" in m.could_be_from_charset and _is_western(str(m)) for m in close):
        return ["cp1252"]
    if len(close) == 1 and sum(len(_NOT_ASCII.findall(line)) for line in lines) < 10:
        return []
    return [match.encoding for match in close]


def _is_western(text: str) -> bool:
    """Tells whether nearly every line keeps to the letters of one Western European language."""
    lines = text.lower().split("\n")
    num_fitting = 0
    for line in lines:
        letters = {character for character in line if character > "\x7f" and character.isalpha()}
        if any(letters.issubset(alphabet) for alphabet in _WESTERN_ALPHABETS):
            num_fitting += 1
    return num_fitting >= 0.9 * len(lines)
