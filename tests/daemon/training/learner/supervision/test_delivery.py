"""A delivery reaches the learner's view of the shared memory, and changes nothing beside it."""

import os
import sys

import numpy as np
import pytest

from p2pdiloco.compress.codec import PIECE_VALUES
from p2pdiloco.optim.paging import pieces
from p2pdiloco_daemon.system.processes.shared_memory import (
    SharedTensors,
    memory_bytes,
    open_memory_file,
)
from p2pdiloco_daemon.training.learner.messages import Install
from p2pdiloco_daemon.training.learner.supervision.delivery import Delivery, Weights

SIZES = (5, PIECE_VALUES + 7, 3)


@pytest.mark.parametrize("keep", [0.5, 1.0])
@pytest.mark.parametrize("platform", [sys.platform, "another"])
def test_the_learner_sees_the_weights_less_what_it_keeps(
    platform: str, keep: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    fd = open_memory_file(memory_bytes(SIZES))
    ours = SharedTensors(fd, SIZES)
    theirs = SharedTensors(fd, SIZES)
    os.close(fd)
    anchor, offset, since = np.random.default_rng(0).standard_normal((3, SIZES[1]), np.float32)
    weights = Weights(anchor, list(pieces(offset)))
    with monkeypatch.context() as system:
        system.setattr(sys, "platform", platform)
        Delivery(Install(1, 1, 1, keep), weights, Weights(since)).write(ours.incoming[1])
    assert np.array_equal(theirs.incoming[1], anchor + offset - keep * since)
    assert not theirs.incoming[0].any() and not theirs.incoming[2].any()
