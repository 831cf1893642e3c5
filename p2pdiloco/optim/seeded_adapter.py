"""Derives an untrained LoRA adapter from the run's seed, with the same bits on every machine.

The distributions are peft's. Its values cannot be used, because torch's random numbers differ
between instruction sets, and numpy's distributions may change between releases. Here the bits come
from BLAKE3, and pass only through integer arithmetic and operations that IEEE 754 defines exactly.

docs/internals/protocol.md specifies the values. Signed runs hold their digests, so they must not
change.
"""

import math
import struct
from collections.abc import Callable

import numpy as np
from blake3 import blake3

from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec

_NORMAL_TERMS = 48
"""The uniform values that add up to a normal one, because logarithms differ between platforms.
The sum's distribution function is within 0.001 of the normal one."""
_PIECE_VALUES = 1 << 16
"""The values that are drawn at a time. This bounds memory, and does not affect the result."""

_Distribution = Callable[[blake3, TensorSlot, int, int], Vector]
"""Takes a tensor's stream and slot, a first index and a count, and returns those of its values."""


def seeded_anchor(spec: RunSpec, fragment: Fragment) -> Vector | None:
    """Returns a fragment's initial weights, or None unless it holds only untrained LoRA matrices.

    An earlier adapter, a whole model and a classifier's head do not follow from the seed.
    """
    if spec.adapter is None or spec.adapter.start or spec.predecessor:
        return None
    anchor = np.empty(fragment.size, np.float32)
    for slot in fragment.slots:
        draw = _distribution_of(slot.name)
        if draw is None:
            return None
        stream = blake3(b"adapter" + struct.pack("<Q", spec.seed) + slot.name.encode())
        values = anchor[slot.span]
        for start in range(0, slot.size, _PIECE_VALUES):
            piece = values[start : start + _PIECE_VALUES]
            piece[:] = draw(stream, slot, start, piece.size)
    return anchor


def _distribution_of(name: str) -> _Distribution | None:
    """Returns how peft initializes the named tensor, or None if that is no LoRA matrix."""
    if ".lora_A." in name:
        return _uniform
    if ".lora_embedding_B." in name:
        return _normal
    if ".lora_B." in name or ".lora_embedding_A." in name:
        return _zeros
    return None


def _uniform(stream: blake3, slot: TensorSlot, start: int, count: int) -> Vector:
    """Draws uniformly within ±1/sqrt(fan-in), as `kaiming_uniform_` does with a = sqrt(5)."""
    words = np.frombuffer(stream.digest(4 * count, seek=4 * start), "<i4")
    odd = (words >> 7) | 1  # These are symmetric about 0 and below 2^24, so float32 holds them.
    fan_in = math.prod(slot.shape[1:])
    scale = np.float32(1 / math.sqrt(fan_in) / (1 << 24))
    return np.asarray(odd, np.float32) * scale


def _normal(stream: blake3, _slot: TensorSlot, start: int, count: int) -> Vector:
    """Draws with mean 0 and variance 1, from sums of uniform values (Irwin-Hall)."""
    width = 2 * _NORMAL_TERMS
    terms = np.frombuffer(stream.digest(width * count, seek=width * start), "<i2")
    # Each term has a mean of -1/2, and the sum a standard deviation of 2^17.
    sums = terms.reshape(count, _NORMAL_TERMS).sum(axis=1, dtype=np.int32) + _NORMAL_TERMS // 2
    return np.asarray(sums, np.float32) / np.float32(1 << 17)


def _zeros(_stream: blake3, _slot: TensorSlot, _start: int, count: int) -> Vector:
    return np.zeros(count, np.float32)
