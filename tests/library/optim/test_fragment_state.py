"""Which hash a run's states have."""

import struct

import numpy as np
import pytest
from blake3 import blake3

from p2pdiloco.compress.codec import PIECE_VALUES, encode
from p2pdiloco.errors import PayloadError
from p2pdiloco.features import Rules
from p2pdiloco.optim.fragment_state import genesis, pack_state, unpack_state, verify_digest
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.replica import replica_of
from p2pdiloco.spec import RunSpec, SyncSpec

ANCHOR = np.linspace(-1, 1, PIECE_VALUES + 3, dtype=np.float32)


@pytest.mark.parametrize("stores_momentum", [False, True])
def test_a_blake3_digest_covers_the_position_and_both_arrays(stores_momentum: bool) -> None:
    state = genesis(3, ANCHOR, stores_momentum, uses_blake3=True)
    arrays = b"".join(blake3(each.tobytes()).digest() for each in (ANCHOR, state.momentum))
    assert state.digest == blake3(b"state" + struct.pack("<IQ", 3, 0) + arrays).hexdigest()


@pytest.mark.parametrize("uses_blake3", [False, True])
@pytest.mark.parametrize("stores_momentum", [False, True])
def test_a_packed_state_opens_only_with_its_magic(stores_momentum: bool, uses_blake3: bool) -> None:
    state = genesis(0, ANCHOR, stores_momentum, uses_blake3)
    packed = pack_state(state)
    verify_digest(unpack_state(packed, 0, ANCHOR.size, state.digest))
    for magic in {b"PDS1", b"PDS2", b"PDS3", b"PDS4", b"PDS5"} - {packed[:4]}:
        with pytest.raises(PayloadError):
            unpack_state(magic + packed[4:], 0, ANCHOR.size, state.digest)


@pytest.mark.parametrize(("rules", "uses_blake3"), [("0.6", False), ("0.7", True)])
def test_a_replica_makes_and_takes_only_its_runs_hash(rules: Rules, uses_blake3: bool) -> None:
    spec = RunSpec(name="run", sync=SyncSpec(rules=rules))
    replica = replica_of(spec, plan_fragments({"weight": ANCHOR.shape}, 1, ()))
    with pytest.raises(PayloadError, match="another run's hash"):
        replica.put(genesis(0, ANCHOR, spec.rounds.stores_momentum, not uses_blake3))
    replica.put(genesis(0, ANCHOR, spec.rounds.stores_momentum, uses_blake3))
    merged = replica.apply(0, 1, encode(ANCHOR, spec.sync.wire), spec.sync.inner_steps)
    assert merged.uses_blake3 == uses_blake3
