"""A robust merge leaves honest work alone and bounds the rest, with every codec and rule."""

from typing import NamedTuple

import numpy as np
import pytest

from p2pdiloco.compress.codec import EncodedVector, decode, encode
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.optim.merge import norm
from p2pdiloco.optim.merge_rules import merge_payload
from p2pdiloco.optim.robust_merge import robust_merge
from p2pdiloco.registry import CODECS, MERGE_RULES

pytestmark = [
    pytest.mark.parametrize("wire", list(CODECS)),
    pytest.mark.parametrize("rule", list(MERGE_RULES)),
]


class Work(NamedTuple):
    tokens: int
    steps: int
    member: int = 0
    rate: float = 1.0


SIZE = 9000
FRAGMENT = Fragment(0, (TensorSlot("w", (SIZE,), 0, False),))
WORK = [Work(1000, 10)] * 4


def deltas_of(wire: str, scales: tuple[float, ...] = (1, 1, 1, 1)) -> list[EncodedVector]:
    rng = np.random.default_rng(0)
    vectors = (rng.standard_normal(SIZE, np.float32) * np.float32(each / 10) for each in scales)
    return [EncodedVector(encode(each, wire), SIZE, wire) for each in vectors]


@pytest.mark.parametrize("scales", [(1, 1, 1, 1), (1, 1, 1, 0), (0, 0, 0, 0)])
def test_honest_merges_keep_their_bytes(rule: str, wire: str, scales: tuple[int, ...]) -> None:
    deltas = deltas_of(wire, scales)
    merged = robust_merge(deltas, WORK, FRAGMENT, rule, wire, norm_limit=1e6)
    assert merged.payload == merge_payload(deltas, [1] * 4, FRAGMENT, rule, wire)
    assert merged.discounted == 0


@pytest.mark.parametrize("limit", [1e-3, 0.037, 0.5])
def test_the_limit_holds_after_quantizing(rule: str, wire: str, limit: float) -> None:
    merged = robust_merge(deltas_of(wire), WORK, FRAGMENT, rule, wire, 1 / 16, limit)
    assert 0.85 * limit < merged.norm <= limit
    assert norm(decode(merged.payload, SIZE, wire)) == pytest.approx(merged.norm)


def test_a_scaled_contribution_is_bounded(rule: str, wire: str) -> None:
    honest = robust_merge(deltas_of(wire), WORK, FRAGMENT, rule, wire)
    merged = robust_merge(deltas_of(wire, (1, 1, 1, 1000)), WORK, FRAGMENT, rule, wire)
    assert merged.norm < 2.1 * honest.norm


def test_inflated_counts_are_discounted(rule: str, wire: str) -> None:
    merged = robust_merge(deltas_of(wire), [*WORK[:3], Work(100_000, 1000)], FRAGMENT, rule, wire)
    assert 95_000 < merged.discounted < 100_000
