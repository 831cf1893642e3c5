"""The digest and the packed form of a state."""

import struct

import numpy as np
import pytest
from blake3 import blake3

from p2pdiloco.compress.codec import PIECE_VALUES
from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.fragment_state import genesis, pack_state, unpack_state, verify_digest

ANCHOR = np.linspace(-1, 1, PIECE_VALUES + 3, dtype=np.float32)


@pytest.mark.parametrize("stores_momentum", [False, True])
def test_a_blake3_digest_covers_the_position_and_both_arrays(stores_momentum: bool) -> None:
    state = genesis(3, ANCHOR, stores_momentum)
    arrays = b"".join(blake3(each.tobytes()).digest() for each in (ANCHOR, state.momentum))
    assert state.digest == blake3(b"state" + struct.pack("<IQ", 3, 0) + arrays).hexdigest()


@pytest.mark.parametrize("stores_momentum", [False, True])
def test_a_packed_state_opens_only_with_its_magic(stores_momentum: bool) -> None:
    state = genesis(0, ANCHOR, stores_momentum)
    packed = pack_state(state)
    assert packed[:4] == (b"PDS3" if stores_momentum else b"PDS4")
    verify_digest(unpack_state(packed, 0, ANCHOR.size, state.digest))
    for magic in {b"PDS1", b"PDS2", b"PDS3", b"PDS4", b"PDS5"} - {packed[:4]}:
        with pytest.raises(PayloadError):
            unpack_state(magic + packed[4:], 0, ANCHOR.size, state.digest)
