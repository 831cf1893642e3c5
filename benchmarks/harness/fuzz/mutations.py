"""Damages an input in its bytes, or in its structure where that is msgpack or JSON."""

import json
from contextlib import suppress
from math import inf, nan
from random import Random

import msgpack

_ODD_VALUES: tuple[object, ...] = (
    *(None, True, False, 0, 1, -1, 2**31, 2**53, 2**64 - 1, -(2**63)),
    *(-0.0, 0.5, 5e-324, 1e308, inf, -inf, nan),
    *("", "1", "\0", "\x1b[2J", "é" * 300, "0" * 64, b"", b"\xff", bytes(32), bytes(64)),
    *([], [[]], [None] * 70, {}, {"kind": []}, {1: 1}),
    *(msgpack.ExtType(1, b""), msgpack.Timestamp(2**62)),
)
_ODD_BYTES = (
    b"\0" * 4,
    b"\xff" * 8,
    b"\x80\x7f",
    b"\xdd\x7f\xff\xff\xff",
    b"\x91" * 1100,
    b"[" * 1100,
)
"""Zero, a huge number, infinity, a huge array, and deep nesting in msgpack and in text."""


def mutate(data: bytes, rng: Random) -> bytes:
    if rng.randrange(4):
        with suppress(ValueError, TypeError, RecursionError):
            return bytes(msgpack.packb(_mutate_value(msgpack.unpackb(data), rng)))
        with suppress(ValueError, TypeError, RecursionError):
            value = _mutate_value(json.loads(data), rng)
            return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()
    return _mutate_bytes(data, rng)


def _mutate_bytes(data: bytes, rng: Random) -> bytes:
    at = rng.randint(0, len(data))
    head, tail = data[:at], data[at:]
    match rng.randrange(7):
        case 0 | 1 if tail:
            return head + bytes([tail[0] ^ 1 << rng.randrange(8)]) + tail[1:]
        case 2:
            return head
        case 3:
            return head + tail[rng.randint(1, 8) :]
        case 4:
            odd = rng.choice(_ODD_BYTES)
            return head + odd + tail[len(odd) :]
        case 5:
            return head + tail[: rng.randint(1, 64)] * rng.choice((1, 2, 1100)) + tail
        case _:
            return head + bytes([rng.randrange(256)]) + tail


def _mutate_value(value: object, rng: Random) -> object:
    match value:
        case dict() if value and rng.randrange(12):
            key = rng.choice(list(value))
            rest = {other: item for other, item in value.items() if other != key}
            if rng.randrange(5):
                return value | {key: _mutate_value(value[key], rng)}
            return rng.choice([rest, value | {"unknown": value[key]}])
        case list() if value and rng.randrange(12):
            at = rng.randrange(len(value))
            changed = [_mutate_value(value[at], rng)]
            return (
                value[:at] + rng.choice([changed, changed, [], [value[at]] * 2]) + value[at + 1 :]
            )
        case bytes() if rng.randrange(6):
            return mutate(value, rng)
        case str() if rng.randrange(2):
            return _mutate_bytes(value.encode(), rng).decode(errors="replace")
        case int() | float() if abs(value) < 2**62 and rng.randrange(2):
            return rng.choice([value + 1, value - 1, value * 2, float(value), str(value)])
        case _:
            return rng.choice(_ODD_VALUES)
