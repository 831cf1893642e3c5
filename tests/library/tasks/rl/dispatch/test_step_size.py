"""How many prompts a step has, for the workers that are there."""

import pytest

from p2pdiloco.tasks.rl.dispatch.step_size import STEP_S_MAX, LastStep, StepSize
from p2pdiloco.tasks.rl.dispatch.turns import Load

SIZE = StepSize(num_trajectories=96, growth_max=16)
BRIEF = LastStep(growth=1, seconds=10.0)


def load(num_rows: int, pass_s: float = 0.05, row_s: float = 0.0003) -> Load:
    token_s = tuple((1 << power, pass_s + (1 << power) * row_s) for power in range(7))
    return Load(num_rows=num_rows, cache_tokens=1000, prefill_tokens_per_s=1000, token_s=token_s)


@pytest.mark.parametrize(
    ("loads", "growth"),
    [
        ([], 1),
        ([load(14)], 1),
        ([load(32)] * 4, 4),
        ([load(64), load(32, pass_s=0.15)], 3),
        ([load(64), load(96, pass_s=2.0)], 2),
        ([load(96, pass_s=0.025, row_s=0.004)] * 4, 1),
        ([load(64)] * 60, 16),
    ],
    ids=["nobody", "a small card", "four", "a slower card", "one crawls", "CPUs", "a crowd"],
)
def test_a_step_fills_the_useful_rows_three_times(loads: list[Load], growth: int) -> None:
    assert SIZE.growth(loads, BRIEF) == growth


@pytest.mark.parametrize(
    ("last", "growth"),
    [(LastStep(1, 0.0), 1), (LastStep(1, STEP_S_MAX / 2), 2), (LastStep(4, 9 * STEP_S_MAX), 1)],
)
def test_a_step_grows_only_as_far_as_it_is_known_to_stay_short(last: LastStep, growth: int) -> None:
    assert SIZE.growth([load(64)] * 4, last) == growth
