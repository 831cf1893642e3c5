"""The interface of a codec, which packs one piece of a vector."""

import sys
from collections.abc import Mapping
from typing import Protocol

import numpy as np
import numpy.typing as npt

from p2pdiloco.errors import PayloadError
from p2pdiloco.registry import CODECS

assert sys.byteorder == "little", "the wire is little-endian, and so is memory on x86 and Arm"

type WireFormat = str
type Vector = npt.NDArray[np.float32]
type Bytes = npt.NDArray[np.uint8]


class Quantizer(Protocol):
    """A stateless codec. `unpack` must give the same bits on every machine, so it uses only
    elementwise IEEE float32 operations. Its input is untrusted."""

    code: int
    """The byte that identifies the codec in a payload's header."""
    is_coarse: bool
    """Whether the codec is too lossy for whole parameters. Gossip then sends them as int8."""

    def packed_bytes(self, num_values: int) -> int:
        """Returns the packed size of `num_values` values. For `sparse` this is an upper bound."""

    def pack(self, values: Vector) -> Bytes:
        """Packs the values as uint8[packed_bytes]. Raises PayloadError if one is not finite."""

    def unpack(self, packed: Bytes, num_values: int) -> Vector:
        """Returns float32[num_values]. Raises PayloadError if a value would not be finite."""


QUANTIZERS: Mapping[WireFormat, Quantizer] = CODECS


def to_planes(raw: Bytes, width: int) -> Bytes:
    """Orders all first bytes before all second bytes, which makes floats compressible."""
    return np.ascontiguousarray(raw.reshape(-1, width).T).reshape(-1)


def from_planes(planes: Bytes, width: int) -> Bytes:
    """Reverses `to_planes`."""
    return np.ascontiguousarray(planes.reshape(width, -1).T).reshape(-1)


def check_finite(values: Vector) -> None:
    if not np.isfinite(values).all():
        raise PayloadError("tensor values that are not finite; expected numbers")
