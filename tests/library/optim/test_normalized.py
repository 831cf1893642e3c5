"""The merge rule under which a token counts the same on every machine."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.merge_rules import GAIN_MAX, factors_of, merge_payload


@pytest.mark.parametrize("wire", ["float32", "sparse"])
def test_a_step_moves_the_model_as_far_on_a_slow_machine(wire: str) -> None:
    [fragment], steps = plan_fragments({"w": (64,)}, 1, frozenset()), np.float32([4, 1])
    deltas = list(np.eye(2, 64, dtype=np.float32) * steps[:, None])

    def ratio(rule: str) -> float:
        payload = merge_payload(deltas, steps.tolist(), fragment, rule, wire, 1 / 32)
        fast, slow = EncodedVector(payload, 64, wire)[0:2] / steps
        return slow / fast

    assert (ratio("mean"), ratio("normalized")) == pytest.approx((0.25, 1), rel=0.01)


@pytest.mark.parametrize("num", [1, 2, 7, 64])
def test_for_equal_members_it_is_the_mean(num: int) -> None:
    assert factors_of([1 / num] * num) == pytest.approx([1 / num] * num)


@given(st.lists(st.integers(1, 2**40), min_size=1, max_size=64))
def test_no_claims_lengthen_a_merge_beyond_the_bound(weights: list[int]) -> None:
    factors = factors_of([each / sum(weights) for each in weights])
    assert min(factors) > 0 and 1 - 1e-9 < sum(factors) < GAIN_MAX + 1e-9
