"""In an RL run, a contribution counts by its tokens, in the merge and in its audit."""

from dataclasses import replace

import numpy as np
import pytest

from p2pdiloco.compress.codec import encode
from p2pdiloco.optim.fragment_state import NO_MOMENTUM, make_state
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.optim.replica import replica_of
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Contributor, Record
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.training.shell.strategies.quorum.rounds import make_merge

SIZE = 64
PARTS = (Contributor(PeerId("anna"), 300, 2), Contributor(PeerId("bert"), 100, 2))


@pytest.mark.parametrize("is_robust", [True, False])
def test_three_times_the_tokens_have_three_times_the_weight(is_robust: bool) -> None:
    tables = {
        "sync": {"wire": "float32", "num_fragments": 1},
        "security": {"robust": is_robust},
        "rl": {},
    }
    draft = RunSpec.model_validate({"name": "a", "model": {"checkpoint": "base"}} | tables)
    fragment = Fragment(0, (TensorSlot("a", (SIZE,), 0, False),))
    replica = replica_of(with_defaults(draft), [fragment])
    replica.put(make_state(0, 0, np.ones(SIZE, np.float32), NO_MOMENTUM))
    inputs = [encode(np.full(SIZE, value, np.float32), "float32") for value in (0.01, 0.05)]
    deltas = [replica.check_contribution(0, each) for each in inputs]
    merge = make_merge(replica, RoundId(0, 1, 0, 0), deltas, PARTS, None, 0.0, None)
    assert merge.delta[:] == pytest.approx(0.02)
    if is_robust:
        record = Record("run", 0, 1, "", "", 1, "", PARTS, (), 0, 0, 0, "", PeerId("maker"))
        assert replica.audit(replace(record, norm=merge.norm), merge.payload, inputs) is None
