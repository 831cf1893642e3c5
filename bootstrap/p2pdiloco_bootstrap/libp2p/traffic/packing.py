"""Compresses the HTTP headers and control messages on a stream.

Most of their bytes repeat earlier ones: field names, peer ids, and the digests of unchanged heads.
Other bodies pass unchanged, since payloads do not compress and a probe must keep its size.

Each direction is a sequence of frames. A frame starts with three bytes, big-endian: twice its
length, plus one if it is deflated. The deflated frames of a direction continue one raw DEFLATE
stream. Each ends in a sync flush, whose last four bytes are left out, as in RFC 7692.
"""

import zlib

from p2pdiloco.errors import PeerError

WINDOW_BITS = 14
"""The size of zlib's window, as a power of two. It holds about ten messages."""
MEMORY_LEVEL = 4
"""With this level and that window, a stream's two directions take under 100 KiB."""
DEFLATED_BYTES_MAX = 68 * 1024
"""The most bytes of one write that are deflated: the largest control message with its headers."""
INFLATED_BYTES_MAX = 2 * DEFLATED_BYTES_MAX
"""The most bytes that one read may inflate to.

Requests and responses take turns, so a read from an honest peer has only one deflated frame.
"""

_HEADER_BYTES = 3
_FRAME_BYTES_MAX = (1 << (8 * _HEADER_BYTES - 1)) - 1
_FLUSH_END = b"\x00\x00\xff\xff"
_HEAD_STARTS = (b"GET /", b"POST /", b"HTTP/1.")
_HEAD_END = b"\r\n\r\n"
_MESSAGE_START = b"POST /v1/message "


class Packing:
    """The compressor and decompressor at one end of a stream."""

    def __init__(self) -> None:
        self._deflater = zlib.compressobj(wbits=-WINDOW_BITS, memLevel=MEMORY_LEVEL)
        self._inflater = zlib.decompressobj(wbits=-WINDOW_BITS)
        self._has_turn = True
        """Whether nothing was written since the last read, so that a write may begin a request or a
        response. Only such a write is deflated."""
        self._header = b""
        self._bytes_left = 0
        """The unread bytes of the current frame."""
        self._is_deflated = False

    def pack(self, data: bytes | bytearray | memoryview) -> bytes:
        """Returns the frames of one write."""
        view = memoryview(data)
        pieces: list[bytes | memoryview] = []
        size = _worth_deflating(bytes(view[:DEFLATED_BYTES_MAX])) if self._has_turn else 0
        self._has_turn = False
        if size:
            flushed = self._deflater.compress(view[:size]) + self._deflater.flush(zlib.Z_SYNC_FLUSH)
            deflated = flushed.removesuffix(_FLUSH_END)
            pieces += (2 * len(deflated) + 1).to_bytes(_HEADER_BYTES), deflated
        for start in range(size, len(view), _FRAME_BYTES_MAX):
            plain = view[start : start + _FRAME_BYTES_MAX]
            pieces += (2 * len(plain)).to_bytes(_HEADER_BYTES), plain
        return b"".join(pieces)

    def unpack(self, data: bytes) -> bytes:
        """Decodes the next bytes, which may be cut anywhere. Raises PeerError if they are
        invalid."""
        self._has_turn = True
        view = memoryview(data)
        pieces: list[bytes | memoryview] = []
        room = INFLATED_BYTES_MAX
        while view:
            if not self._bytes_left:
                view = self._read_header(view)
                continue
            piece = view[: self._bytes_left]
            view = view[self._bytes_left :]
            self._bytes_left -= len(piece)
            if self._is_deflated:
                inflated = self._inflate(piece, room)
                room -= len(inflated)
                pieces.append(inflated)
            else:
                pieces.append(piece)
        return b"".join(pieces)

    def _read_header(self, view: memoryview) -> memoryview:
        """Consumes what `view` has of the next frame's header, and returns the rest."""
        lacking = _HEADER_BYTES - len(self._header)
        self._header += view[:lacking]
        if len(self._header) == _HEADER_BYTES:
            self._bytes_left, flag = divmod(int.from_bytes(self._header), 2)
            self._header = b""
            self._is_deflated = bool(flag)
            if not self._bytes_left:
                raise PeerError("an empty frame")
        return view[lacking:]

    def _inflate(self, piece: memoryview, room: int) -> bytes:
        """Inflates a piece of a frame. Raises PeerError if that gives more than `room` bytes."""
        end = b"" if self._bytes_left else _FLUSH_END
        try:
            inflated = self._inflater.decompress(bytes(piece) + end, room + 1)
        except zlib.error as error:
            raise PeerError(f"a frame that does not inflate: {error}") from error
        if len(inflated) > room or self._inflater.eof:
            raise PeerError("frames that inflate to too much, or end their stream")
        return inflated


def _worth_deflating(start: bytes) -> int:
    """Returns how many bytes of a write are headers or a control message."""
    if start.startswith(_MESSAGE_START):
        return len(start)
    head, end, _ = start.partition(_HEAD_END)
    return len(head) + len(end) if end and head.startswith(_HEAD_STARTS) else 0
