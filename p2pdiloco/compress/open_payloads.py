"""Lets the stages of a merge share one decoding of each payload."""

from weakref import WeakValueDictionary

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.compress.quantize import WireFormat

KEPT_BYTES_MAX = 6 << 20
"""The most that one payload keeps of its entries. That suffices for a quarter of an 8 B model's
adapter. The remaining pieces of a larger payload are decoded for each reader."""
PAYLOADS_MAX = 6
"""The most payloads that keep their entries: a merge of four members, and our next contribution."""


class OpenPayloads:
    """Returns the same vector for the same buffer, for as long as anybody holds that vector.

    It holds none itself, so it takes no memory between rounds.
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
