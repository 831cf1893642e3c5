"""A round decodes each payload once, and gives the same bits on any machine."""

import hashlib
import weakref
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from p2pdiloco.compress import codec
from p2pdiloco.compress.codec import PIECE_VALUES, encode
from p2pdiloco.compress.grid import GRID, GRID_WIRE, Grid
from p2pdiloco.optim.fragment_state import genesis
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Contributor
from p2pdiloco_daemon.storage import scratch
from p2pdiloco_daemon.storage.error_buffers import Remainder
from p2pdiloco_daemon.training.shell.strategies.quorum.rounds import make_merge

NUM_PIECES = 7
SIZE = (NUM_PIECES - 1) * PIECE_VALUES + 4099
PARTS = [Contributor(PeerId("ours"), 100, 4), Contributor(PeerId("theirs"), 130, 4)]


def noise(seed: str) -> Vector:
    """Returns values that depend neither on the machine nor on numpy's generators."""
    integers = np.frombuffer(hashlib.shake_128(seed.encode()).digest(2 * SIZE), np.int16)
    return integers.astype(np.float32) * np.float32(1e-6)


def new_replica() -> Replica:
    replica = Replica(
        plan_fragments({"weight": (SIZE,)}, 1, ()),
        outer_learning_rate=0.7,
        outer_momentum=0.9,
        wire="sparse",
        merge_rule="normalized",
        is_robust=True,
    )
    replica.put(genesis(0, noise("anchor")))
    return replica


def lead_round(replica: Replica, base: int, density: float, error: Remainder | None) -> Remainder:
    ours = replica.encode_with_error(0, base, noise(f"ours {base}"), error, density)
    theirs = encode(noise(f"theirs {base}"), GRID_WIRE, 1 / 4)
    deltas = [replica.check_contribution(0, payload) for payload in (ours.payload, theirs)]
    merge = make_merge(replica, RoundId(0, base + 1, 0, 0), deltas, PARTS, 2 * density, 0, None)
    replica.put(merge.state)
    return Remainder(ours, replica.open(0, merge.payload))


def digest_after_rounds(replica: Replica) -> str:
    error = None
    for base, density in enumerate((1 / 4, 1 / 8, 1 / 16)):
        error = lead_round(replica, base, density, error)
    state = replica.state(0)
    assert state
    return state.digest[:16]


@pytest.mark.parametrize("is_paged", [False, True])
def test_rounds_give_the_same_bits_everywhere(
    is_paged: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scratch, "LARGE_BYTES", 0)
    replica = new_replica()
    replica.scratch = scratch.Scratch(tmp_path if is_paged else None)
    assert digest_after_rounds(replica) == "5bd5799993a04884"


def test_a_round_decodes_each_of_its_three_payloads_once() -> None:
    with patch.object(Grid, "entries", wraps=GRID.entries) as entries:
        list(lead_round(new_replica(), 0, 1 / 4, None))
    assert entries.call_count == 3 * NUM_PIECES


def test_nothing_decoded_outlasts_the_first_read_of_the_error_buffer() -> None:
    offer = new_replica().encode_with_error(0, 0, noise("ours"), None, 1 / 4)
    sent = weakref.ref(offer.sent)
    remainder = Remainder(offer, offer.sent)
    del offer
    list(remainder)
    assert sent() is None


def test_only_a_few_payloads_keep_a_few_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "KEPT_BYTES_MAX", PIECE_VALUES + 1)
    replica = new_replica()
    payload = encode(noise("theirs"), GRID_WIRE, 1 / 4)
    deltas = [replica.open(0, bytearray(payload)) for _ in range(10)]
    is_kept = [delta.entries(i) is delta.entries(i) for delta in deltas for i in range(2)]
    assert sum(is_kept) == codec.PAYLOADS_MAX
