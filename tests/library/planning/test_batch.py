"""The batch that a learner takes, given what an update costs it."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pdiloco.planning.scaling import UPDATES_PER_RUN_MIN, BatchRule, UpdateCost

RULE, RULE_OF_0_5 = BatchRule(batch_steps=4, critical_steps=32), BatchRule(batch_steps=4)
SHORT_CHATS, LONG_CHATS = UpdateCost(0.45, 0.145), UpdateCost(0.45, 1.5)
LONG_PREFIX, GPU = UpdateCost(2.0, 0.17), UpdateCost(0.04, 0.001)
LONG_RUN = 1e6

SECONDS = st.floats(1e-4, 100)
COSTS = st.builds(UpdateCost, SECONDS, SECONDS)


@given(COSTS, st.floats(1, 64))
def test_no_other_batch_reaches_the_loss_sooner(cost: UpdateCost, members: float) -> None:
    def time_to_loss(steps: int) -> float:
        return cost.mean_step_s(steps) * (1 + members * steps / RULE.critical_steps)

    best = min(map(time_to_loss, (1, 2, 4, 8, 16, 32)))
    assert time_to_loss(RULE.least_steps(cost, members, LONG_RUN)) == pytest.approx(best)


@pytest.mark.parametrize(
    ("cost", "batches"),
    [(LONG_CHATS, [4, 2, 1]), (SHORT_CHATS, [8, 8, 4]), (GPU, [32, 32, 16])],
)
def test_the_batch_grows_with_the_overhead_and_falls_with_the_members(cost, batches) -> None:
    assert [RULE.least_steps(cost, members, LONG_RUN) for members in (1, 2, 8)] == batches


@given(COSTS, st.floats(0, LONG_RUN))
def test_a_batch_leaves_the_run_its_updates(cost, run_steps) -> None:
    steps = RULE.least_steps(cost, 1.0, run_steps)
    assert steps == 1 or run_steps / steps >= UPDATES_PER_RUN_MIN


def test_a_learner_that_cannot_measure_its_overhead_takes_the_batch_of_the_spec() -> None:
    assert RULE.least_steps(UpdateCost(math.inf, 0.0), 1.0, LONG_RUN) == 4


def test_a_run_of_0_5_only_keeps_the_device_busy_and_never_exceeds_its_batch() -> None:
    costs = LONG_CHATS, UpdateCost(0.25, 0.5), LONG_PREFIX, GPU
    assert [RULE_OF_0_5.least_steps(cost, 1.0, LONG_RUN) for cost in costs] == [1, 2, 4, 4]
    assert RULE_OF_0_5.most_steps(math.inf) == 4
