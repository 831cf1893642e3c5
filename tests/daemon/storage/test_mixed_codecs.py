"""In an rl run, dense and sparse payloads may follow each other and meet in one merge."""

import numpy as np
import pytest

from p2pdiloco.optim.fragment_state import genesis
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.replica import Replica
from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco_daemon.storage.error_buffers import ErrorBuffer

SIZE, THIN, RATE = 8192, 1 / 16, 0.5


@pytest.mark.parametrize(
    "rounds",
    [[], [(THIN, THIN)], [(THIN, DENSE)], [(DENSE, THIN)], [(THIN, DENSE), (DENSE, THIN)]],
    ids=str,
)
def test_all_that_was_learnt_arrives_once_and_then_nothing_is_left(
    rounds: list[tuple[float, float]],
) -> None:
    """Each round has the density of the contribution and of the merge. The last is dense."""
    replica = Replica(
        plan_fragments({"a": (SIZE,)}, 1, set()),
        outer_learning_rate=RATE,
        outer_momentum=0.0,
        wire="sparse",
        merge_rule="mean",
        stores_momentum=False,
        mixes_codecs=True,
    )
    state = genesis(0, np.zeros(SIZE, np.float32), False)
    steps = np.random.default_rng(0).standard_normal((len(rounds) + 1, SIZE), np.float32) / 100
    buffer = ErrorBuffer()
    for base, (sent, merged) in enumerate([*rounds, (DENSE, DENSE)]):
        replica.put(state)
        round_id = RoundId(0, base + 1, 0, 0)
        offer = replica.encode_with_error(0, base, state.anchor + steps[base], buffer.error, sent)
        buffer.offer(round_id, 1, offer)
        merge = replica.merge(0, [(replica.open(0, offer.payload), 1.0)], merged)
        state = replica.apply(0, base + 1, merge)
        buffer = buffer.after(round_id, 1, replica.open(0, merge), 0.0)
    wanted = RATE * steps.sum(axis=0)
    error = np.linalg.norm(state.anchor - wanted) / np.linalg.norm(wanted)
    assert buffer.error is None
    assert error < (0.15 if any(merged == THIN for _, merged in rounds) else 0.02)
