"""The mean over senders, and what survives when a merge is cut."""

import numpy as np
import pytest

from p2pdiloco.compress.codec import PIECE_VALUES, EncodedVector, decode, encode
from p2pdiloco.optim.fragments import Fragment, plan_fragments
from p2pdiloco.optim.merge import merge, norm
from p2pdiloco.optim.merge_rules import merge_payload
from p2pdiloco.planning.link_budget import merge_density


def fragment(size: int) -> Fragment:
    return plan_fragments({"matrix": (size - 1,), "norm": (1,)}, 1, ())[0]


def test_each_coordinate_is_the_weighted_mean_of_its_senders() -> None:
    deltas = list(np.array([[4, 2, 0, 0], [8, 0, -3, 0], [9, 9, 9, 9]], np.float32))
    assert merge(deltas, [3, 1, 0], fragment(4), "senders").tolist() == [5, 2, -3, 0]


def test_what_many_sent_survives_before_a_larger_value_of_one() -> None:
    deltas = list(np.array([[1, 2], [1, 0], [1, 0]], np.float32))
    payload = merge_payload(deltas, [1, 1, 1], fragment(2), "senders", "sparse", 1 / 2)
    assert decode(payload, 2, "sparse").tolist() == [1, 0]


def test_payloads_of_unlike_densities_merge_like_their_values() -> None:
    size, rng = PIECE_VALUES + 99, np.random.default_rng(0)
    payloads = [encode(rng.standard_normal(size, np.float32), "sparse", d) for d in (0.01, 0.2)]
    coded = [EncodedVector(payload, size, "sparse") for payload in payloads]
    rest = fragment(size), "senders", "sparse", 0.1
    values = [each[:] for each in coded]
    assert merge_payload(coded, [5, 1], *rest) == merge_payload(values, [5, 1], *rest)
    assert merge_payload(coded, [5, 0], *rest) == payloads[0]
    assert coded[0].norm == pytest.approx(norm(values[0]))


@pytest.mark.parametrize(
    ("rule", "wire"), [("rda", "int8"), ("rda", "sparse"), ("senders", "bf16")]
)
def test_other_pairs_of_rule_and_codec_encode_the_plain_merge(rule: str, wire: str) -> None:
    deltas = list(np.random.default_rng(0).standard_normal((2, 500), np.float32))
    merged = merge(deltas, [1, 2], fragment(500), rule)
    assert merge_payload(deltas, [1, 2], fragment(500), rule, wire, 0.1) == encode(
        merged, wire, 0.1
    )


def test_the_density_of_a_merge_is_bounded() -> None:
    assert [32 * merge_density(1 / 32, n) for n in (1, 2, 4, 1000)] == [1, 2, 4, 4]
    assert merge_density(1 / 4, 64) == 1 / 2
