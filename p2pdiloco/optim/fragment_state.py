"""A fragment's state at a version, its digest, and its packed form."""

import hashlib
import struct
from dataclasses import dataclass
from itertools import chain

import numpy as np

from p2pdiloco.errors import P2PDilocoError, PayloadError
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import Buffer, pieces
from p2pdiloco.optim.vector_pieces import check_finite

NO_MOMENTUM: Vector = np.empty(0, np.float32)

_MAGIC = b"PDS1"
_MAGIC_NO_MOMENTUM = b"PDS2"
_HEADER = struct.Struct("<4sIQQ")
"""Magic, fragment, version, number of values; then anchor and momentum, float32 each."""


class StateDamagedError(P2PDilocoError):
    """A state was corrupted in memory: its bytes no longer match its digest."""

    def __init__(self, state: "FragmentState") -> None:
        super().__init__(
            f"fragment {state.fragment} v{state.version} was damaged in memory: its bytes no "
            f"longer give its digest {state.digest[:8]}"
        )
        self.state = state


@dataclass(frozen=True, slots=True)
class FragmentState:
    """A fragment at a version; immutable, its arrays too."""

    fragment: int
    version: int
    """How many merges made it; 0 is genesis."""
    anchor: Vector
    momentum: Vector
    """Empty in a run that stores none."""
    digest: str
    """See `state_digest`."""


def genesis(fragment: int, anchor: Vector, stores_momentum: bool = True) -> FragmentState:
    """Version 0 of a fragment: the starting weights, and zero or no momentum. Copies `anchor`."""
    momentum = np.zeros(anchor.size, np.float32) if stores_momentum else NO_MOMENTUM
    return make_state(fragment, 0, anchor.astype(np.float32), momentum)


def make_state(fragment: int, version: int, anchor: Vector, momentum: Vector) -> FragmentState:
    """Takes ownership of the arrays, makes them read-only and digests them."""
    anchor.setflags(write=False)
    momentum.setflags(write=False)
    digest = state_digest(fragment, version, anchor, momentum)
    return FragmentState(fragment, version, anchor, momentum, digest)


def make_finite_state(
    fragment: int, version: int, anchor: Vector, momentum: Vector
) -> FragmentState:
    """Like `make_state`, but raises PayloadError for values that are not finite."""
    check_finite(anchor, momentum)
    return make_state(fragment, version, anchor, momentum)


def state_digest(fragment: int, version: int, anchor: Vector, momentum: Vector) -> str:
    """What a merge record and the run spec call the state's digest, in hex: blake2b-256, or for
    the newer format without momentum SHA-256, which most CPUs compute in hardware."""
    head = b"state" + struct.pack("<IQ", fragment, version)
    hasher = hashlib.blake2b(head, digest_size=32) if momentum.size else hashlib.sha256(head)
    for piece in chain(pieces(anchor), pieces(momentum)):
        hasher.update(piece.data)
    return hasher.hexdigest()


def verify_digest(state: FragmentState) -> None:
    """StateDamagedError unless the arrays are those that were digested."""
    if state_digest(state.fragment, state.version, state.anchor, state.momentum) != state.digest:
        raise StateDamagedError(state)


def payload_digest(payload: Buffer) -> str:
    """What a merge record calls the digest of its payload: blake2b-256, hex."""
    return hashlib.blake2b(payload, digest_size=32).hexdigest()


def packed_state_bytes(num_values: int, stores_momentum: bool = True) -> int:
    """The exact length of a packed state of that many values."""
    return _HEADER.size + (8 if stores_momentum else 4) * num_values


def num_packed_values(buffer: Buffer) -> int:
    """The number of values that a packed state has room for."""
    return max(0, len(buffer) - _HEADER.size) // (8 if _has_momentum(buffer) else 4)


def state_parts(state: FragmentState) -> tuple[Buffer, ...]:
    """The packed state as buffers to be written one after the other, without a copy."""
    magic = _MAGIC if state.momentum.size else _MAGIC_NO_MOMENTUM
    header = _HEADER.pack(magic, state.fragment, state.version, state.anchor.size)
    return header, *(part.data.cast("B") for part in (state.anchor, state.momentum) if part.size)


def pack_state(state: FragmentState) -> bytes:
    """Returns the bytes that peers serve and the store keeps."""
    return b"".join(state_parts(state))


def unpack_state(buffer: Buffer, fragment: int, num_values: int, digest: str) -> FragmentState:
    """The state that `pack_state` packed; PayloadError unless it is exactly the one expected.

    The state's arrays lie in `buffer`, which the caller gives away. Every size is checked first.
    """
    view = memoryview(buffer).cast("B")
    has_momentum = _has_momentum(view)  # the digest tells the two formats apart
    if len(view) != (num_bytes := packed_state_bytes(num_values, has_momentum)):
        raise PayloadError(
            f"a packed state of {len(view)} bytes; {num_values} values take {num_bytes}"
        )
    magic, got_fragment, version, count = _HEADER.unpack_from(view)
    expected = _MAGIC if has_momentum else _MAGIC_NO_MOMENTUM
    if (magic, got_fragment, count) != (expected, fragment, num_values):
        raise PayloadError(
            f"a packed state with header {magic!r}, fragment {got_fragment}, {count} values; "
            f"expected {expected!r}, fragment {fragment}, {num_values} values"
        )
    values = np.frombuffer(view, np.float32, offset=_HEADER.size)
    anchor, momentum = values[:num_values], values[num_values:]
    state = make_state(fragment, version, anchor, momentum)
    if state.digest != digest:
        raise PayloadError(f"a packed state with digest {state.digest}; expected {digest}")
    check_finite(anchor, momentum)
    return state


def _has_momentum(packed: Buffer) -> bool:
    return bytes(packed[: len(_MAGIC)]) != _MAGIC_NO_MOMENTUM
