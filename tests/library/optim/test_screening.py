"""Bounds and findings single out a faulty contribution, and spare honest ones."""

from dataclasses import replace
from random import Random

import numpy as np
import pytest

from p2pdiloco.compress.codec import EncodedVector, encode
from p2pdiloco.optim.bounds import Bound, Size, bounds_of, size_of
from p2pdiloco.optim.screening import Responses, direction_findings, size_findings
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Contributor


def parts_of(*steps: int) -> list[Contributor]:
    return [Contributor(PeerId(str(m)), 10 * num, num) for m, num in enumerate(steps)]


def deltas_of(signal: float, scale: float) -> list[EncodedVector]:
    common, *own = np.random.default_rng(0).standard_normal((5, 150_000), np.float32)
    vectors = [scale * (signal * common + 2 * own[0]), *(common + 2 * each for each in own[1:])]
    return [EncodedVector(encode(each, "sparse"), each.size, "sparse") for each in vectors]


@pytest.mark.parametrize(("steps", "norm"), [(10, 2.8), (10, 16), (100, 11), (100, 33), (1, 0)])
@pytest.mark.parametrize("num", [0, 1, 2, 63])
def test_an_honest_member_of_any_speed_is_untouched(steps: int, norm: float, num: int) -> None:
    parts = parts_of(steps, *[1] * num)
    bounds = bounds_of(parts, [Size(norm), *[Size(1)] * num])
    assert bounds == [Bound(1, 100 * part.steps, part.tokens) for part in parts]


def test_length_and_counts_are_bounded_by_the_others() -> None:
    assert bounds_of(parts_of(1, 1, 1), [Size(10), Size(1), Size(1)])[0].scale == 0.2
    assert bounds_of(parts_of(1000, 1, 1), [Size(1)] * 3)[0].tokens == 30


@pytest.mark.parametrize(
    ("signal", "scale", "steps", "faults"),
    [
        (1, 1, 6, []),
        (1, 0, 6, ["harmful"]),
        (0, 1, 6, ["harmful"]),
        (1, -1, 6, ["harmful"]),
        (1, 10, 6, ["oversized"]),
        (1, 1, 60, ["inflated"]),
    ],
)
def test_only_the_fault_is_found(signal: int, scale: int, steps: int, faults: list[str]) -> None:
    parts, deltas = parts_of(steps, 6, 6, 6), deltas_of(signal, scale)
    sizes = [size_of(delta) for delta in deltas]
    found = size_findings(parts, sizes) + direction_findings(parts, sizes, deltas, Random(0))
    assert [(f.peer, f.fault) for f in found if f.evidence > 0] == [("0", f) for f in faults]


def test_a_fast_member_is_not_blamed_for_its_lead_in_the_warm_up() -> None:
    found = size_findings(parts_of(10, 1, 1), [Size(80), Size(1), Size(1)])
    assert all(finding.evidence < 0 for finding in found)


@pytest.mark.parametrize(("steps", "norm", "rate"), [(10, 3.2, 0.25), (1, 1, 4), (100, 10, 0.25)])
@pytest.mark.parametrize("rate_of_others", [0.25, 1, 4])
def test_a_rate_of_its_own_costs_an_honest_member_nothing(
    steps: int, norm: float, rate: float, rate_of_others: float
) -> None:
    rates = (rate, rate_of_others, rate_of_others)
    parts = [replace(p, rate=each) for p, each in zip(parts_of(steps, 1, 1), rates, strict=True)]
    sizes = [Size(rate * norm), Size(rate_of_others), Size(rate_of_others)]
    assert bounds_of(parts, sizes) == [Bound(1, 100 * part.steps, part.tokens) for part in parts]
    assert all(finding.evidence < 0 for finding in size_findings(parts, sizes))


def test_a_member_that_ignores_its_low_rate_is_scaled_down() -> None:
    greedy, *others = parts_of(1, 1, 1)
    parts = [replace(greedy, rate=0.25), *others]
    assert bounds_of(parts, [Size(1)] * 3)[0].scale == 0.5


def grouped(parts: list[Contributor], *members: int) -> list[Contributor]:
    return [replace(part, member=each) for part, each in zip(parts, members, strict=True)]


def test_ten_keys_of_one_member_are_bounded_by_three_other_members() -> None:
    parts, sizes = grouped(parts_of(*[1] * 13), 1, 2, 3, *[0] * 10), [Size(1)] * 3 + [Size(10)] * 10
    assert [bound.scale for bound in bounds_of(parts, sizes)] == [1] * 3 + [0.2] * 10
    assert {int(f.peer) for f in size_findings(parts, sizes) if f.evidence > 0} == {*range(3, 13)}


def test_of_two_members_each_is_compared_only_with_its_own_keys() -> None:
    parts, sizes = grouped(parts_of(1, 1, 1, 1), 1, 0, 0, 0), [Size(10), Size(10), Size(1), Size(1)]
    assert [bound.scale for bound in bounds_of(parts, sizes)] == [1, 0.2, 1, 1]


def test_ten_flipped_keys_of_one_member_do_not_set_the_direction() -> None:
    flipped, *honest = deltas_of(1, -1)
    parts, deltas = grouped(parts_of(*[6] * 13), 1, 2, 3, *[0] * 10), honest + [flipped] * 10
    found = direction_findings(parts, [size_of(delta) for delta in deltas], deltas, Random(0))
    assert {int(f.peer) for f in found if f.evidence > 0} == {*range(3, 13)}


@pytest.mark.parametrize(
    ("lasting", "response", "found"), [(-3, 1, []), (-3, 0, []), (-1, -1, ["0"])]
)
def test_on_own_data_only_an_opposed_response_is_evidence(
    lasting: int, response: int, found: list[str]
) -> None:
    rng, responses, parts = np.random.default_rng(0), Responses(Random(0)), parts_of(6, 6, 6, 6)
    pull = rng.standard_normal(150_000, np.float32)
    for version in (1, 2):
        move, *noise = rng.standard_normal((5, pull.size), np.float32)
        signals = [lasting * pull + response * move, *[pull + move] * 3]
        payloads = [encode(a + b, "sparse") for a, b in zip(signals, noise, strict=True)]
        deltas = [EncodedVector(each, pull.size, "sparse") for each in payloads]
        findings = responses.findings(version, parts, [size_of(each) for each in deltas], deltas)
    assert len(findings) == 4 and [f.peer for f in findings if f.evidence > 0] == found
