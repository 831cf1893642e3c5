"""A member's rate follows its need, and no false need changes the others' rates by much."""

from itertools import product
from statistics import fmean

import pytest

from p2pdiloco.planning.member_rates import FACTOR_MAX, FACTOR_MIN, Need, member_factor

LIES = list(product((5e-324, 0.01, 0.25, 0.5, 1, 2, 4, 100, 1e9), repeat=2))


def needs_of(norms: tuple[float, ...], speeds: tuple[float, ...]) -> list[Need]:
    return [Need(str(i), *each) for i, each in enumerate(zip(norms, speeds, strict=True))]


def factors_of(needs: list[Need]) -> list[float]:
    return [member_factor(own, needs[:i] + needs[i + 1 :]) for i, own in enumerate(needs)]


@pytest.mark.parametrize("num", [1, 2, 5])
def test_equal_members_keep_their_rates(num: int) -> None:
    assert factors_of([Need(str(i), 0.3, 7.0) for i in range(num)]) == [1] * num


def test_a_factor_follows_the_norm_over_the_root_of_the_speed() -> None:
    speeds = (4, 1, 1, 0.25)
    factors = factors_of(needs_of((1, 1, 0.5, 1), speeds))
    assert factors == pytest.approx([0.78, 1.56, 0.78, 3.12], abs=0.03)
    assert fmean(factors, speeds) == pytest.approx(1, abs=0.03)


def test_factors_stay_within_their_limits() -> None:
    assert factors_of(needs_of((0.01, 1, 1, 1), (9, 1, 1, 1)))[0] == FACTOR_MIN
    assert factors_of(needs_of((1, 1, 1, 9), (9, 9, 9, 1)))[3] > 3
    assert factors_of(needs_of((0.01, 1, 1, 9), (99, 9, 9, 1)))[3] == FACTOR_MAX


def test_members_that_share_the_only_invite_get_the_same_factors() -> None:
    needs = needs_of((1, 1, 0.5, 1), (4, 1, 1, 0.25))
    assert factors_of([need._replace(invite="all") for need in needs]) == factors_of(needs)


@pytest.mark.parametrize("num_keys", [1, 50])
@pytest.mark.parametrize(
    ("num_honest", "least", "most"), [(1, 0.4, 3.35), (2, 0.7, 2.4), (3, 0.8, 2), (9, 0.9, 1.35)]
)
def test_one_liar_changes_the_rates_of_the_others_within_limits(
    num_honest: int, least: float, most: float, num_keys: int
) -> None:
    own, *honest = needs_of((1,) * num_honest, (1,) * num_honest)
    for lie in LIES:
        assert least <= member_factor(own, honest + [Need("liar", *lie)] * num_keys) <= most


def test_no_lie_earns_more_than_an_honest_slow_member_with_much_to_learn() -> None:
    honest = needs_of((1, 1, 1), (1, 1, 1))
    slow = member_factor(Need("slow", 2, 0.25), honest)
    assert max(member_factor(Need("liar", *lie), honest) for lie in LIES) == slow
