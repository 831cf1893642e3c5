"""Under the weighting `members`, influence follows the data, and no claim buys much of it."""

from itertools import product

import pytest

from p2pdiloco.optim.bounds import LENGTH_SLACK, STEPS_SLACK, Size, bounds_of
from p2pdiloco.optim.weighting import SIZE_FACTOR_MAX, STEPS_FACTOR_MAX, outer_gain, weights_of
from p2pdiloco.planning import scaling
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import EXAMPLES_MAX, Contributor


def part(member: int, steps: int, examples: int = 0) -> Contributor:
    tokens = (1 + member) * 10 * steps
    return Contributor(PeerId(str(member)), tokens, steps, member=member, examples=examples)


def effects_of(parts: list[Contributor], norms: list[float]) -> list[float]:
    """Returns how far each contribution moves the model, relative to the first."""
    bounds = bounds_of(parts, [Size(norm) for norm in norms], "members")
    effects = [each.scale * each.weight * norm for each, norm in zip(bounds, norms, strict=True)]
    return [each / effects[0] for each in effects]


@pytest.mark.parametrize("steps", [(5,), (12, 4), (40, 10, 10, 4), (16, 16, 16, 4)], ids=str)
def test_neither_speed_nor_long_answers_give_influence(steps: tuple[int, ...]) -> None:
    parts = [part(member, num) for member, num in enumerate(steps)]
    assert effects_of(parts, [0.1 * num for num in steps]) == pytest.approx([1] * len(steps))
    assert scaling.effective_members(parts, weighting="members") == len(steps)


def test_more_data_gives_somewhat_more_influence() -> None:
    parts = [part(member, 8, num) for member, num in enumerate((100, 0, 144, 64, 1, 10**6))]
    expected = [1, 1, 1.2, 0.8, 1 / SIZE_FACTOR_MAX, SIZE_FACTOR_MAX]
    assert effects_of(parts, [1] * 6) == pytest.approx(expected)


@pytest.mark.parametrize("num_honest", [2, 3, 20])
def test_no_false_claim_buys_more_than_the_bounds_allow(num_honest: int) -> None:
    honest = [part(member, 100, 500) for member in range(num_honest)]
    claims = product((1, 25, 100, 300, 2**39), (0, 1, EXAMPLES_MAX), (0, 1, 2, 1e3, 1e12))
    for steps, examples, norm in claims:
        parts = [*honest, part(num_honest, steps, examples)]
        *others, effect = effects_of(parts, [*[1] * num_honest, norm])
        assert others == pytest.approx([1] * num_honest)
        assert effect <= LENGTH_SLACK * SIZE_FACTOR_MAX + 1e-9
        *usual, weight = weights_of(parts, "members")
        assert weight <= STEPS_FACTOR_MAX * SIZE_FACTOR_MAX * usual[0] + 1e-9


@pytest.mark.parametrize("num_honest", [2, 3, 20])
def test_no_key_dilutes_a_merge_more_than_on_shared_data(num_honest: int) -> None:
    honest = [part(member, 100, 500) for member in range(num_honest)]
    for steps, examples, norm in product((1, 25, 2**39), (1, EXAMPLES_MAX), (0, 1e-6, 0.25, 1e3)):
        parts = [*honest, part(num_honest, steps, examples)]
        *usual, bound = bounds_of(parts, [*[Size(1)] * num_honest, Size(norm)], "members")
        assert bound.weight <= STEPS_SLACK * usual[0].weight + 1e-9


def test_many_keys_of_one_member_do_not_move_the_medians() -> None:
    honest = [part(member, 100, 500) for member in range(3)]
    key = part(3, 1, EXAMPLES_MAX)
    assert weights_of([*honest, *[key] * 9], "members")[:4] == weights_of([*honest, key], "members")


def test_the_outer_step_is_longer_only_for_unequal_members_with_their_own_data() -> None:
    unequal = [part(0, 16), part(1, 4)]
    # Their harmonic mean of 6.4 steps becomes the geometric mean.
    assert 6.4 * outer_gain(unequal, "members") == pytest.approx(8)
    assert outer_gain(unequal, "tokens") == 1
    assert outer_gain([part(member, 7) for member in range(3)], "members") == pytest.approx(1)


@pytest.mark.parametrize(("num_honest", "limit"), [(1, 1.6), (2, 1.25), (20, 1.1)])
def test_no_member_lengthens_the_outer_step_by_much(num_honest: int, limit: float) -> None:
    honest = [part(member, 100) for member in range(num_honest)]
    for claims in product((0, 1, 25, 400, 2**39), repeat=3):
        keys = [part(num_honest, steps) for steps in claims] * 5
        assert 1 - 1e-9 <= outer_gain([*honest, *keys], "members") <= limit


def test_inflated_steps_are_discounted_as_on_shared_data() -> None:
    parts = [part(0, 1000), part(1, 1), part(2, 1)]
    assert bounds_of(parts, [Size(1)] * 3, "members")[0].tokens == 30
