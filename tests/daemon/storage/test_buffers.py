"""Buffers are merged exactly, whatever the run's codec, merge rule and outer optimizer."""

import numpy as np
import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.optim.fragment_state import genesis
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Contributor
from p2pdiloco_daemon.training.shell.strategies.quorum.rounds import make_merge

SHAPES = {"embed": (8, 4), "weight": (4, 4), "mean": (4,), "var": (4,)}
BUFFERS = ("mean", "var")
START = np.array([0, 0, 0, 0, 1, 1, 1, 1], np.float32)
RUNS = {
    "sparse": {"wire": "sparse", "merge_rule": "senders", "outer_momentum": 0.0},
    "dense": {"wire": "int4", "merge_rule": "rda", "outer_momentum": 0.9},
}


def merged(run: str, is_robust: bool, members: list[np.ndarray]) -> np.ndarray:
    fragments = plan_fragments(SHAPES, 3, ["embed"], BUFFERS)
    settings = RUNS[run] | {"stores_momentum": run == "dense", "is_robust": is_robust}
    replica = Replica(fragments, outer_learning_rate=0.7, **settings)
    replica.put(genesis(2, START, replica.stores_momentum))
    deltas = [
        replica.check_contribution(2, replica.encode_outer_gradient(2, 0, m)) for m in members
    ]
    parts = [Contributor(PeerId(f"peer{i}"), 100, 10) for i in range(len(members))]
    return make_merge(replica, RoundId(2, 1, 0, 0), deltas, parts, None, 0.0, 2.0).state.anchor


@pytest.mark.parametrize("is_robust", [False, True])
@pytest.mark.parametrize("run", RUNS)
def test_a_merge_of_buffers_is_their_mean_at_any_scale(run: str, is_robust: bool) -> None:
    one = np.array([120, -3, 0, 0.5, 5000, 1e-3, 1, 0.2], np.float32)
    other = np.array([110, -2, 0, 0.1, 4000, 3e-3, 1, 0.4], np.float32)
    assert merged(run, is_robust, [one, other]) == pytest.approx((one + other) / 2, rel=1e-4)


@pytest.mark.parametrize("run", RUNS)
def test_buffers_that_never_change_are_no_fault(run: str) -> None:
    assert np.array_equal(merged(run, True, [START, START, START]), START)


def test_buffers_have_the_last_fragment_to_themselves() -> None:
    fragments = plan_fragments(SHAPES, 3, ["embed"], BUFFERS)
    assert [[slot.name for slot in p.slots] for p in fragments] == [
        ["embed"],
        ["weight"],
        ["mean", "var"],
    ]
    assert [p.holds_buffers for p in fragments] == [False, False, True]


@pytest.mark.parametrize("num_fragments", [1, 4])
def test_an_impossible_number_of_fragments_is_refused_with_the_range(num_fragments: int) -> None:
    with pytest.raises(UserError, match="from 2 to 3"):
        plan_fragments(SHAPES, num_fragments, ["embed"], BUFFERS)
