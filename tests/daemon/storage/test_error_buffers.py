"""A remainder is the same however often, and in whatever order, its pieces are read."""

from pathlib import Path

import numpy as np
import pytest

from p2pdiloco.compress.codec import PIECE_VALUES, SPARSE_CODECS, EncodedVector, encode
from p2pdiloco.compress.error_feedback import error_after
from p2pdiloco.optim.paging import pieces
from p2pdiloco.optim.replica import SparseGradient
from p2pdiloco_daemon.storage import scratch
from p2pdiloco_daemon.storage.error_buffers import Remainder

SIZE = 2 * PIECE_VALUES + 5


@pytest.mark.parametrize("merge_wire", SPARSE_CODECS)
@pytest.mark.parametrize("wire", SPARSE_CODECS)
@pytest.mark.parametrize("is_paged", [False, True])
def test_what_was_merged_is_subtracted_once(
    is_paged: bool, wire: str, merge_wire: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scratch, "LARGE_BYTES", 0)
    ours, theirs = np.random.default_rng(0).standard_normal((2, SIZE), np.float32)
    sent = EncodedVector(encode(ours, wire, 1 / 4), SIZE, wire)
    merge = EncodedVector(encode(ours + theirs, merge_wire, 1 / 4), SIZE, merge_wire)
    expected = error_after(ours, sent[:], merge[:])
    candidate = scratch.Scratch(tmp_path if is_paged else None).collect(pieces(ours), SIZE)
    remainder = Remainder(SparseGradient(candidate, sent), merge)
    next(iter(remainder))  # This reader gives up.
    for one, other, right in zip(remainder, remainder, pieces(expected), strict=True):
        assert one.tobytes() == other.tobytes() == right.tobytes()
    assert np.concatenate(list(remainder)).tobytes() == expected.tobytes()
