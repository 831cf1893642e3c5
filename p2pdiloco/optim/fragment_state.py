"""A fragment's state at a version, its digest, and its packed form."""

import hashlib
import struct
from dataclasses import dataclass

import numpy as np
from blake3 import blake3

from p2pdiloco.errors import P2PDilocoError, PayloadError
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import Buffer, pieces
from p2pdiloco.optim.vector_pieces import check_finite

NO_MOMENTUM: Vector = np.empty(0, np.float32)

_MAGIC_WITH_MOMENTUM = b"PDS3"
_MAGIC_WITHOUT_MOMENTUM = b"PDS4"
"""The magic says whether a packed state has a momentum, so that no spec is needed to check it."""
_HEADER = struct.Struct("<4sIQQ")
"""The magic, fragment, version and number of values. The anchor and momentum follow as float32."""


class StateDamagedError(P2PDilocoError):
    """A state was corrupted in memory: its bytes no longer match its digest."""

    def __init__(self, state: FragmentState) -> None:
        super().__init__(
            f"fragment {state.fragment} v{state.version} was damaged in memory: its bytes no "
            f"longer give its digest {state.digest[:8]}"
        )
        self.state = state


@dataclass(frozen=True, slots=True)
class FragmentState:
    """A fragment at one version. The state and its arrays are immutable."""

    fragment: int
    version: int
    """The number of merges that produced this state. Version 0 is the genesis."""
    anchor: Vector
    momentum: Vector
    """The outer optimizer's state. It is empty in a run that stores no momentum."""
    digest: str
    """See `state_digest`."""


def genesis(fragment: int, anchor: Vector, stores_momentum: bool = True) -> FragmentState:
    """Returns version 0 of a fragment: a copy of the starting weights, and zero or no momentum."""
    momentum = np.zeros(anchor.size, np.float32) if stores_momentum else NO_MOMENTUM
    return make_state(fragment, 0, anchor.astype(np.float32), momentum)


def make_state(fragment: int, version: int, anchor: Vector, momentum: Vector) -> FragmentState:
    """Takes ownership of the arrays, makes them read-only and digests them."""
    anchor.setflags(write=False)
    momentum.setflags(write=False)
    digest = state_digest(fragment, version, anchor, momentum)
    return FragmentState(fragment, version, anchor, momentum, digest)


def make_finite_state(
    base: FragmentState, version: int, anchor: Vector, momentum: Vector
) -> FragmentState:
    """Makes a later state of `base`. Raises PayloadError for values that are not finite."""
    check_finite(anchor, momentum)
    return make_state(base.fragment, version, anchor, momentum)


def state_digest(fragment: int, version: int, anchor: Vector, momentum: Vector) -> str:
    """Returns the state's BLAKE3 digest in hex, as merge records and the run spec list it."""
    head = b"state" + struct.pack("<IQ", fragment, version)
    # BLAKE3 is fastest on input that is aligned with its tree, so each array is hashed apart.
    return blake3(head + _blake3_of(anchor) + _blake3_of(momentum)).hexdigest()


def verify_digest(state: FragmentState) -> None:
    """Raises StateDamagedError if the state's arrays no longer match its digest."""
    if state_digest(state.fragment, state.version, state.anchor, state.momentum) != state.digest:
        raise StateDamagedError(state)


def payload_digest(payload: Buffer) -> str:
    """Returns the digest that a merge record lists for its payload: BLAKE2b-256, in hex."""
    return hashlib.blake2b(payload, digest_size=32).hexdigest()


def packed_state_bytes(num_values: int, stores_momentum: bool = True) -> int:
    """Returns the exact length in bytes of a packed state with `num_values` values."""
    return _HEADER.size + (8 if stores_momentum else 4) * num_values


def num_packed_values(buffer: Buffer) -> int:
    """Returns the number of values that a packed state has room for."""
    return max(0, len(buffer) - _HEADER.size) // (8 if _has_momentum(buffer) else 4)


def state_parts(state: FragmentState) -> tuple[Buffer, ...]:
    """Returns the packed state as buffers to write in order, without copying the arrays."""
    magic = _magic_of(has_momentum=state.momentum.size > 0)
    header = _HEADER.pack(magic, state.fragment, state.version, state.anchor.size)
    return header, *(part.data.cast("B") for part in (state.anchor, state.momentum) if part.size)


def pack_state(state: FragmentState) -> bytes:
    """Returns the bytes that peers serve and the store keeps."""
    return b"".join(state_parts(state))


def unpack_state(buffer: Buffer, fragment: int, num_values: int, digest: str) -> FragmentState:
    """Reverses `pack_state`. Raises PayloadError unless the result is exactly the expected state.

    The state's arrays are views of `buffer`, so the caller must not change it afterwards. Every
    size is checked before the values are read.
    """
    view = memoryview(buffer).cast("B")
    has_momentum = _has_momentum(view)  # The digest covers the momentum, and so checks this.
    num_bytes = packed_state_bytes(num_values, has_momentum)
    if len(view) != num_bytes:
        raise PayloadError(
            f"a packed state of {len(view)} bytes; {num_values} values take {num_bytes}"
        )
    magic, got_fragment, version, count = _HEADER.unpack_from(view)
    expected = _magic_of(has_momentum)
    if (magic, got_fragment, count) != (expected, fragment, num_values):
        raise PayloadError(
            f"a packed state with header {magic!r}, fragment {got_fragment}, {count} values; "
            f"expected {expected!r}, fragment {fragment}, {num_values} values"
        )
    values = np.frombuffer(view, np.float32, offset=_HEADER.size)
    anchor = values[:num_values]
    momentum = values[num_values:]
    state = make_state(fragment, version, anchor, momentum)
    if state.digest != digest:
        raise PayloadError(f"a packed state with digest {state.digest}; expected {digest}")
    check_finite(anchor, momentum)
    return state


def _magic_of(has_momentum: bool) -> bytes:
    return _MAGIC_WITH_MOMENTUM if has_momentum else _MAGIC_WITHOUT_MOMENTUM


def _has_momentum(packed: Buffer) -> bool:
    """Returns what the magic says. `unpack_state` refuses an unknown magic."""
    return bytes(packed[: len(_MAGIC_WITHOUT_MOMENTUM)]) != _MAGIC_WITHOUT_MOMENTUM


def _blake3_of(values: Vector) -> bytes:
    hasher = blake3()
    for piece in pieces(values):
        hasher.update(piece.data.cast("B"))
    return hasher.digest()
