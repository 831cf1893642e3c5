"""Reads and writes libp2p's few protobuf messages by their field numbers.

hivemind has no classes for those of relays and AutoNAT, and generating them would need protoc.
"""

import asyncio
from collections.abc import Mapping, Sequence

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

Value = int | bytes

MESSAGE_BYTES_MAX = 4096
"""The largest message that is read. Relay and AutoNAT responses have a few hundred bytes."""

_VARINT = 0
_LENGTH_DELIMITED = 2
"""The two wire types that we use. The type is in the lowest three bits of a field's key."""


def pack(fields: Sequence[tuple[int, Value]]) -> bytes:
    """Encodes (field number, value) pairs in order. A nested message is given as bytes."""
    packed = b""
    for number, value in fields:
        if isinstance(value, int):
            packed += _packed_varint(number << 3) + _packed_varint(value)
        else:
            packed += _packed_varint(number << 3 | _LENGTH_DELIMITED) + delimited(value)
    return packed


def delimited(message: bytes) -> bytes:
    """Prefixes the message with its length, as on a stream."""
    return _packed_varint(len(message)) + message


def unpack(message: bytes) -> dict[int, list[Value]]:
    """Returns the varints and bytes by field number. A malformed message has no fields."""
    try:
        parsed = Empty.FromString(message)
    except DecodeError:
        return {}
    fields: dict[int, list[Value]] = {}
    for field in UnknownFieldSet(parsed):
        if field.wire_type in (_VARINT, _LENGTH_DELIMITED):
            fields.setdefault(field.field_number, []).append(field.data)
    return fields


def number_in(fields: Mapping[int, Sequence[Value]], number: int) -> int:
    """Returns the field's last value, or protobuf's default of 0 if it has none."""
    value = fields.get(number, [0])[-1]
    return value if isinstance(value, int) else 0


def bytes_in(fields: Mapping[int, Sequence[Value]], number: int) -> bytes:
    """Returns the field's last value, or empty bytes if it has none."""
    value = fields.get(number, [b""])[-1]
    return value if isinstance(value, bytes) else b""


async def read_delimited(reader: asyncio.StreamReader) -> bytes:
    """Reads the next length-prefixed message from a stream, cut off at `MESSAGE_BYTES_MAX`."""
    size = 0
    shift = 0
    while True:
        (byte,) = await reader.readexactly(1)
        size |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80 or size > MESSAGE_BYTES_MAX:
            break
    return await reader.readexactly(min(size, MESSAGE_BYTES_MAX))


def _packed_varint(value: int) -> bytes:
    packed = bytearray()
    while value >= 0x80:
        packed.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes((*packed, value))
