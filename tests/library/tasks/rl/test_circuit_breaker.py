"""Code that hangs costs a few timeouts, however many trajectories wait for it."""

from collections.abc import Callable, Iterable

import pytest

from p2pdiloco.tasks.rl.outages import PAUSE_TIMEOUTS, CircuitBreaker

TIMEOUT_S = 10.0


def play(
    breaker: CircuitBreaker, tasks: Iterable[int], failure_s: Callable[[int], float | None]
) -> tuple[float, int]:
    """Calls the code for each task in turn. Returns the time taken, and the number of rewards."""
    now = 0.0
    num_rewards = 0
    for task in tasks:
        if breaker.refusal(task, now):
            continue
        seconds = failure_s(task)
        if seconds is None:
            breaker.rewarded(task)
            num_rewards += 1
        else:
            breaker.failed(task, "it hangs", now, now + seconds)
            now += seconds
    return now, num_rewards


@pytest.mark.parametrize("seconds", [TIMEOUT_S, TIMEOUT_S / 2], ids=["hangs", "fails slowly"])
def test_code_that_always_fails_costs_three_timeouts(seconds: float) -> None:
    assert play(CircuitBreaker(TIMEOUT_S), range(64), lambda _: seconds) == (3 * TIMEOUT_S, 0)


@pytest.mark.parametrize("tasks", [[0, 1, 2, 3] * 16, sorted([0, 1, 2, 3] * 16)])
def test_a_task_that_hangs_costs_two_timeouts_and_no_other_task(tasks: list[int]) -> None:
    assert play(CircuitBreaker(TIMEOUT_S), tasks, {0: TIMEOUT_S}.get) == (2 * TIMEOUT_S, 48)


def test_quick_errors_cost_only_their_own_trajectories() -> None:
    _, num_rewards = play(CircuitBreaker(TIMEOUT_S), range(200), lambda n: 0.01 * (n < 199) or None)
    assert num_rewards == 1


def test_after_a_pause_one_call_decides() -> None:
    breaker = CircuitBreaker(TIMEOUT_S)
    now, _ = play(breaker, range(64), lambda _: TIMEOUT_S)
    now += PAUSE_TIMEOUTS * TIMEOUT_S
    assert breaker.refusal(7, now) is None
    breaker.failed(7, "it still hangs", now, now + TIMEOUT_S)
    assert breaker.refusal(8, now + TIMEOUT_S) == "it still hangs"
    breaker.rewarded(8)
    assert breaker.refusal(9, now + TIMEOUT_S) is None
