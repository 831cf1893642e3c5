"""Frames the messages on the socket between the daemon and a child process.

A frame is a big-endian length of four bytes, followed by a msgpack list. The list has the name of
the message, and then its fields in order. The messages themselves are dataclasses, such as those of
`learner.messages` and `rl.worker.messages`.
"""

import socket
from collections.abc import Callable, Sequence
from dataclasses import fields
from typing import TYPE_CHECKING, get_args, get_origin, get_type_hints

import msgpack

from p2pdiloco.errors import P2PDilocoError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

MESSAGE_BYTES_MAX = 1 << 20
"""The largest message. One with an episode takes 12 bytes for each of at most 65,536 tokens, plus
its other fields. The run spec in `Start` has at most 512 KiB."""

READ_BYTES = 1 << 16

_LENGTH_BYTES = 4
_UNICODE_ERRORS = "surrogatepass"
"""The error handler for strings, which lets a directory's name pass even if it is not UTF-8."""


class ChannelError(P2PDilocoError):
    """The control socket carried an invalid message; the other process should be ended."""


def pack(message: DataclassInstance) -> bytes:
    """Returns the frame of a message, which must not be too large."""
    body = _body(message)
    assert len(body) <= MESSAGE_BYTES_MAX, f"{type(message).__name__} of {len(body)} bytes"
    return len(body).to_bytes(_LENGTH_BYTES, "big") + body


def is_too_large(message: DataclassInstance) -> bool:
    """Returns whether `pack` would fail. Check this first if a peer or a user decides the size."""
    return len(_body(message)) > MESSAGE_BYTES_MAX


def _body(message: DataclassInstance) -> bytes:
    values = [getattr(message, field.name) for field in fields(message)]
    return bytes(msgpack.packb([type(message).__name__, *values], unicode_errors=_UNICODE_ERRORS))


class MessageReader[M]:
    """Splits a byte stream into messages of the given kinds. Any other raises ChannelError."""

    def __init__(self, kinds: Sequence[type[M]]) -> None:
        self._kinds: dict[str, Callable[..., M]] = {kind.__name__: kind for kind in kinds}
        self._hints = {kind.__name__: get_type_hints(kind) for kind in kinds}
        self._buffer = bytearray()

    def receive(self, connection: socket.socket) -> list[M]:
        """Reads once, and returns the completed messages.

        Raises EOFError if the other end is gone.
        """
        try:
            data = connection.recv(READ_BYTES)
        except ConnectionError as error:
            raise EOFError from error
        if not data:
            raise EOFError
        return self.feed(data)

    def feed(self, data: bytes) -> list[M]:
        """Adds bytes of the stream, and returns the messages that they complete."""
        self._buffer += data
        messages = []
        while len(self._buffer) >= _LENGTH_BYTES:
            end = _LENGTH_BYTES + self._body_bytes()
            if len(self._buffer) < end:
                break
            messages.append(self._parse(bytes(self._buffer[_LENGTH_BYTES:end])))
            del self._buffer[:end]
        return messages

    def _body_bytes(self) -> int:
        length = int.from_bytes(self._buffer[:_LENGTH_BYTES], "big")
        if length > MESSAGE_BYTES_MAX:
            raise ChannelError(
                f"a control message has at most {MESSAGE_BYTES_MAX} bytes, got {length}"
            )
        return length

    def _parse(self, body: bytes) -> M:
        try:
            match msgpack.unpackb(body, use_list=False, unicode_errors=_UNICODE_ERRORS):
                case (str(name), *values) if name in self._kinds:
                    return self._build(name, values)
        except (ValueError, msgpack.UnpackException) as error:
            raise ChannelError(f"a control message of {len(body)} bytes is not msgpack") from error
        raise ChannelError(f"expected one of {', '.join(self._kinds)}, got {body[:40]!r}")

    def _build(self, name: str, values: list[object]) -> M:
        hints = self._hints[name]
        if len(values) != len(hints) or not all(
            _fits(value, hint) for value, hint in zip(values, hints.values(), strict=True)
        ):
            raise ChannelError(f"a {name} has the fields {', '.join(hints)}, got {values!r:.80}")
        return self._kinds[name](*values)


def _fits(value: object, hint: object) -> bool:
    """Returns whether a value has exactly the type of `hint`, which may be a union or a tuple."""
    parts = get_args(hint)
    if get_origin(hint) is tuple:
        if type(value) is not tuple:
            return False
        types = parts[:1] * len(value) if parts[-1] is ... else parts
        return tuple(map(type, value)) == types
    return any(_fits(value, each) for each in parts) if parts else type(value) is hint
