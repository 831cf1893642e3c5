"""Encodes a vector of float32 as a payload for peers, and decodes it.

The argument `wire` names the codec, whose `Quantizer` packs one piece of the vector into bytes. A
dense codec packs every value, and the sparse one only the share `density` of them. A payload is a
header, followed by one zstd frame for each piece:

    header   magic "PDG1", format u8, 3 zero bytes, number of values u64          (little-endian)
    piece    length of its frame u32, zstd frame of `PIECE_VALUES` packed values (last: the rest)

Pieces keep the work in the cache (2 to 5 times faster than whole tensors) and bound the memory of a
decoder, which checks the size that a frame announces before it allocates anything. A dense piece
has a known size, and a sparse one is at most as large as at the highest density. Decoding is the
same to the last bit on every machine; encoding need not be.
"""

import io
import math
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from weakref import WeakValueDictionary

import numpy as np
import zstandard

from p2pdiloco.compress.grid import GRID, GRID_WIRE, Grid
from p2pdiloco.compress.norms import norm_of_parts
from p2pdiloco.compress.quantize import QUANTIZERS, Bytes, Quantizer, Vector, WireFormat
from p2pdiloco.compress.sparse import (
    DENSITY_DEFAULT,
    SPARSE,
    Sparse,
    SparsePiece,
    Totals,
    bytes_per_value,
)
from p2pdiloco.compress.yield_points import yield_point
from p2pdiloco.errors import PayloadError

PIECE_VALUES = 1 << 17
"""The number of values in a piece.

It is a multiple of every codec's quantization block. A piece is 512 KiB of float32, a size that was
chosen with benchmarks/network/codec.py.
"""

SPARSE_CODECS: dict[WireFormat, Sparse | Grid] = {"sparse": SPARSE, GRID_WIRE: GRID}
"""The two forms of a sparse payload."""

_MAGIC = b"PDG1"
_HEADER = struct.Struct("<4sB3xQ")
_LENGTH = struct.Struct("<I")
_ZSTD_LEVEL = 1
"""Higher levels do not compress quantized gradients any further."""
_ZSTD_FOR_GRIDS = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST, min_match=7, hash_log=6, write_content_size=True
)
"""These settings find few matches. A grid has many by chance, which cost more than they save."""

KEPT_BYTES_MAX = 6 << 20
"""The most that one payload keeps of its entries. That suffices for a quarter of an 8 B model's
adapter. The remaining pieces of a larger payload are decoded for each reader."""
PAYLOADS_MAX = 6
"""The most payloads that keep their entries: a merge of four members, and our next contribution."""


def encode(values: Vector, wire: WireFormat, density: float | None = None) -> bytes:
    """Encodes a flat float32 vector. Raises PayloadError if a value is not finite.

    `density` is the share of the values that the codec `sparse` keeps. It ranges from 1/256 to 1/2,
    and defaults to 1/32. Other codecs ignore the density, and no decoder needs it.
    """
    return encode_parts([values], values.size, wire, density)


def encode_parts(
    parts: Iterable[Vector], num_values: int, wire: WireFormat, density: float | None = None
) -> bytes:
    """Encodes the concatenation of `parts`, without ever holding all of it in memory."""
    pack: Callable[[Vector], Bytes] = _codec(wire).pack
    if is_sparse(wire) and density is not None:
        pack = partial(SPARSE_CODECS[wire].pack, density=density)
    return payload_of(map(pack, _as_pieces(parts, num_values)), num_values, wire)


def payload_of(packed_pieces: Iterable[Bytes], num_values: int, wire: WireFormat) -> bytes:
    """Frames the pieces that the codec `wire` has packed."""
    compressor = _compressor(wire)
    payload = io.BytesIO()
    payload.write(_HEADER.pack(_MAGIC, _codec(wire).code, num_values))
    for packed in packed_pieces:
        yield_point()
        frame = compressor.compress(packed.data)
        payload.writelines([_LENGTH.pack(len(frame)), frame])
    return payload.getvalue()


def decode(payload: bytes | bytearray | memoryview, num_values: int, wire: WireFormat) -> Vector:
    """Decodes a payload of the codec `wire` into float32[num_values].

    Raises PayloadError for another codec or number of values, a damaged or oversized frame,
    trailing bytes, and numbers that are not finite.
    """
    return EncodedVector(payload, num_values, wire)[:]


class EncodedVector:
    """A payload that is decoded lazily, as it is sliced.

    It raises the same errors as `decode`. The layout is checked on construction, and the content of
    a piece when that piece is read.

    A sparse payload keeps its checked entries for later reads, until they take `kept_bytes_max`.
    """

    def __init__(
        self,
        payload: bytes | bytearray | memoryview,
        num_values: int,
        wire: WireFormat,
        kept_bytes_max: int = 0,
    ) -> None:
        view = memoryview(payload).cast("B")
        _check_header(view, num_values, wire)
        self.payload = payload
        self.shape = (num_values,)
        self._frames = list(_frames(view, num_values))
        self._quantizer = _codec(wire)
        self.wire = wire
        self.is_sparse = is_sparse(wire)
        self._last: tuple[int, Vector] | None = None
        """The last decoded piece is cached, since it may hold many small tensors."""
        self._totals: dict[int, Totals] = {}
        """The totals of the sparse pieces that have been decoded, by index."""
        self._kept: dict[int, SparsePiece] = {}
        self._room_bytes = kept_bytes_max

    @cached_property
    def norm(self) -> float:
        """The Euclidean norm. Sparse pieces that have been read are not decoded again for it."""
        if not self.is_sparse:
            return norm_of_parts(self.pieces())
        return math.sqrt(sum(piece.squares for piece in self._all_totals()))

    @property
    def num_sent(self) -> int:
        """The number of values that the payload carries."""
        if not self.is_sparse:
            return self.shape[0]
        return sum(piece.num_sent for piece in self._all_totals())

    def __getitem__(self, span: slice) -> Vector:
        """Returns a new array of the values in `span`. Only the pieces in it are decoded."""
        start, stop, step = span.indices(self.shape[0])
        assert step == 1
        values = np.empty(stop - start, np.float32)
        # `first` is the index at which a piece begins. Only the first piece can precede `start`.
        for first in range(start - start % PIECE_VALUES, stop, PIECE_VALUES):
            part = self.piece(first // PIECE_VALUES)[max(0, start - first) : stop - first]
            values[max(0, first - start) :][: part.size] = part
        return values

    def pieces(self) -> Iterator[Vector]:
        """Yields all values, `PIECE_VALUES` at a time. The caller must not change them."""
        return map(self.piece, range(len(self._frames)))

    def piece(self, index: int) -> Vector:
        """Returns the values of one piece. The caller must not change them."""
        if self._last is None or self._last[0] != index:
            self._last = index, self.decode_piece(index)
        return self._last[1]

    def decode_piece(self, index: int) -> Vector:
        """Works like `piece`, without its cache."""
        if not self.is_sparse:
            yield_point()
            return self._quantizer.unpack(*self._packed(index))
        return self.measured_entries(index).dense()

    def entries(self, index: int) -> SparsePiece:
        """Returns the nonzero entries of one piece of a sparse payload."""
        yield_point()
        if index in self._kept:
            return self._kept[index]
        entries = SPARSE_CODECS[self.wire].entries(*self._packed(index))
        if entries.num_bytes < self._room_bytes:
            self._room_bytes -= entries.num_bytes
            self._kept[index] = entries
        return entries

    def measured_entries(self, index: int) -> SparsePiece:
        """Works like `entries`, and spares `norm` from reading this piece again."""
        entries = self.entries(index)
        if index not in self._totals:
            self._totals[index] = entries.totals()
        return entries

    def _all_totals(self) -> Iterator[Totals]:
        return map(self._totals_of, range(len(self._frames)))

    def _totals_of(self, index: int) -> Totals:
        if index not in self._totals:
            self.measured_entries(index)
        return self._totals[index]

    def _size(self, index: int) -> int:
        return min(PIECE_VALUES, self.shape[0] - index * PIECE_VALUES)

    def _packed(self, index: int) -> tuple[Bytes, int]:
        """Returns a piece's packed bytes and its number of values."""
        size = self._size(index)
        num_bytes = self._quantizer.packed_bytes(size)
        packed = _decompress(self._frames[index], num_bytes, self.is_sparse)
        return np.frombuffer(packed, np.uint8), size


class OpenPayloads:
    """Lets the stages of a merge share one decoding of each payload.

    It returns the same vector for the same buffer, for as long as anybody holds that vector. It
    holds none itself, so it takes no memory between rounds.
    """

    def __init__(self) -> None:
        self._vectors = WeakValueDictionary[tuple[int, int, WireFormat], EncodedVector]()

    def open(
        self, payload: bytes | bytearray | memoryview, num_values: int, wire: WireFormat
    ) -> EncodedVector:
        """Works like `EncodedVector`. The payload must not change afterwards."""
        key = id(payload), num_values, wire  # The vector holds its payload, so the id stays unique.
        vector = self._vectors.get(key)
        if vector is not None:
            return vector
        if len(self._vectors) >= PAYLOADS_MAX:
            return EncodedVector(payload, num_values, wire)
        vector = EncodedVector(payload, num_values, wire, KEPT_BYTES_MAX)
        self._vectors[key] = vector
        return vector


type Opener = Callable[[bytes | bytearray | memoryview, int, WireFormat], EncodedVector]
"""`EncodedVector` itself, or `OpenPayloads.open`."""


def is_sparse(wire: WireFormat) -> bool:
    """Returns whether the codec sends only a share of the values. That share is the density."""
    return wire in SPARSE_CODECS


def wire_among(payload: bytes | bytearray | memoryview, wires: Sequence[WireFormat]) -> WireFormat:
    """Returns the codec among `wires` that the payload's header names.

    If the header names none of them, the first is returned, and its decoder will refuse the
    payload.
    """
    # The codec's number is the byte after the magic.
    named = bytes(payload[: len(_MAGIC) + 1])
    return next((w for w in wires if named == _MAGIC + bytes([_codec(w).code])), wires[0])


def expected_bytes(num_values: int, wire: WireFormat, density: float | None = None) -> int:
    """Estimates the size of a payload, for planning. For a dense codec this is the upper bound."""
    if not is_sparse(wire):
        return max_encoded_bytes(num_values, wire)
    return _HEADER.size + round(num_values * bytes_per_value(density or DENSITY_DEFAULT))


def max_encoded_bytes(num_values: int, wire: WireFormat) -> int:
    """Returns an upper bound on the size of a payload with that many values, at any density."""
    quantizer = _codec(wire)
    whole, rest = divmod(num_values, PIECE_VALUES)
    pieces = whole * _max_piece_bytes(quantizer, PIECE_VALUES)
    return _HEADER.size + pieces + (_max_piece_bytes(quantizer, rest) if rest else 0)


def _codec(wire: WireFormat) -> Quantizer:
    return SPARSE_CODECS.get(wire) or QUANTIZERS[wire]


def _compressor(wire: WireFormat) -> zstandard.ZstdCompressor:
    if wire == GRID_WIRE:
        return zstandard.ZstdCompressor(compression_params=_ZSTD_FOR_GRIDS)
    return zstandard.ZstdCompressor(level=_ZSTD_LEVEL, write_content_size=True)


def _max_piece_bytes(quantizer: Quantizer, num_values: int) -> int:
    """Returns the ZSTD_COMPRESSBOUND of a packed piece, plus the size of its length field."""
    packed = quantizer.packed_bytes(num_values)
    margin = max(0, ((128 << 10) - packed) >> 11)
    return _LENGTH.size + packed + (packed >> 8) + margin


def _check_header(view: memoryview, num_values: int, wire: WireFormat) -> None:
    """Raises PayloadError unless the size and the header suit this codec and number of values."""
    if not _HEADER.size <= len(view) <= max_encoded_bytes(num_values, wire):
        raise PayloadError(
            f"a payload of {len(view)} bytes; {num_values} {wire} values take "
            f"{_HEADER.size} to {max_encoded_bytes(num_values, wire)}"
        )
    magic, code, count = _HEADER.unpack_from(view)
    if (magic, code, count) != (_MAGIC, _codec(wire).code, num_values):
        raise PayloadError(
            f"a payload with header {magic!r}, format {code}, {count} values; expected "
            f"{_MAGIC!r}, format {_codec(wire).code} ({wire}), {num_values} values"
        )


def _as_pieces(parts: Iterable[Vector], num_values: int) -> Iterator[Vector]:
    """Regroups the values into pieces of `PIECE_VALUES` and a remainder."""
    waiting: list[Vector] = []
    room = PIECE_VALUES
    for part in parts:
        assert part.dtype == np.float32 and part.ndim == 1
        num_values -= part.size
        while part.size >= room:
            yield np.concatenate([*waiting, part[:room]]) if waiting else part[:room]
            part = part[room:]
            waiting = []
            room = PIECE_VALUES
        if part.size:
            waiting.append(part)
            room -= part.size
    assert num_values == 0  # It was counted down, so the parts had exactly that many values.
    if waiting:
        yield np.concatenate(waiting)


def _frames(view: memoryview, num_values: int) -> Iterator[memoryview]:
    """Yields each piece's compressed frame. Raises PayloadError for missing or extra bytes."""
    position = _HEADER.size
    for _ in range(0, num_values, PIECE_VALUES):
        frame = _frame_at(view, position)
        yield frame
        position += _LENGTH.size + len(frame)
    if position != len(view):
        raise PayloadError(f"{len(view) - position} bytes follow the last piece; expected none")


def _frame_at(view: memoryview, position: int) -> memoryview:
    if position + _LENGTH.size > len(view):
        raise PayloadError(f"the payload ends at byte {len(view)}, before its last piece")
    (length,) = _LENGTH.unpack_from(view, position)
    frame = view[position + _LENGTH.size :][:length]
    if len(frame) != length:
        raise PayloadError(f"the payload ends at byte {len(view)}, inside a piece of {length}")
    return frame


def _decompress(frame: memoryview, num_bytes: int, may_be_less: bool) -> bytes:
    """Returns the content of a frame, after checking the size that the frame announces.

    That size must be `num_bytes`, or at most that if `may_be_less`. Nothing is allocated before the
    check.
    """
    # No frame needs a larger window than one piece in float32.
    decompressor = zstandard.ZstdDecompressor(max_window_size=4 * PIECE_VALUES)
    try:
        announced = zstandard.frame_content_size(frame)
        if may_be_less and 0 < announced < num_bytes:
            num_bytes = announced
        if announced != num_bytes:
            raise PayloadError(f"a piece that unpacks to {announced} bytes; expected {num_bytes}")
        content: bytes = decompressor.decompress(frame, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise PayloadError(f"a piece that zstd cannot read: {error}") from error
    if len(content) != num_bytes:
        raise PayloadError(f"a piece of {len(content)} bytes; expected {num_bytes}")
    return content
