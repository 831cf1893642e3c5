import pytest

from p2pdiloco.protocol.learning.steering import DECAY_LEVELS, DECAY_SHARE, decay_at


@pytest.mark.parametrize("tokens", [0, 10**6, 10**15])
def test_the_rates_stay_at_their_peak_in_a_run_without_an_end(tokens: int) -> None:
    assert decay_at(tokens, None) == 1


def test_the_rates_fall_linearly_towards_the_end_and_never_reach_zero() -> None:
    factors = [decay_at(tokens, 1000) for tokens in range(1200)]
    assert factors == sorted(factors, reverse=True)
    assert factors[round(1000 * (1 - DECAY_SHARE)) - 1] == 1
    assert factors[round(1000 * (1 - DECAY_SHARE / 2))] == pytest.approx(0.5, abs=0.01)
    assert factors[1000] == factors[-1] == 1 / DECAY_LEVELS
