"""The replay of the pacing benchmarks on made-up traces, and their statistics."""

import pytest

from benchmarks.pacing.comparison import share_of_oracle
from benchmarks.pacing.loads import BURST_RATE, Schedule
from benchmarks.pacing.replay import POLICIES, Outcome, Replay, Trace
from benchmarks.pacing.serving import late_percent
from benchmarks.pacing.simulated import TARGET_S, modelled_trace

TRACE = Trace(quiet=[(0.13, 0.02)], syncing=[(0.2, 0.1)], sync_s=[3.2], step_s=0.25)


def replayed(policy: str) -> Outcome:
    schedule = Schedule.drawn("bursty", 1, 200.0)
    return Replay(TRACE, schedule, 0.3, BURST_RATE, schedule.seed).run(POLICIES[policy])


@pytest.mark.parametrize("policy", sorted(POLICIES.keys() - {"no sync", "fixed H"}))
def test_every_policy_but_fixed_puts_some_sync_off(policy: str) -> None:
    assert replayed(policy).periods != replayed("fixed H").periods


def test_a_share_of_the_oracles_gain_is_paired_by_seed() -> None:
    at_random = [10.0, 20.0, 30.0, 40.0, 50.0]
    late, oracle = ([each - gain for each in at_random] for gain in (3, 4))
    assert share_of_oracle(late, at_random, oracle) == pytest.approx((0.75, 0.75, 0.75))


def test_there_is_no_share_of_a_gain_that_may_be_noise() -> None:
    assert share_of_oracle([9.0] * 5, [10.0] * 5, [7.0, 12.0, 8.0, 13.0, 9.0]) is None


def test_calibrated_beats_the_gate_where_the_load_has_a_rhythm() -> None:
    trace, schedule = modelled_trace(), Schedule.drawn("wave", 1, 900.0)
    gate, calibrated = (
        Replay(trace, schedule, TARGET_S, BURST_RATE, 1).run(POLICIES[name]).late
        for name in ("pressure gate", "calibrated")
    )
    assert calibrated < gate


def test_the_spans_of_a_live_run_average_to_its_share_of_late_answers() -> None:
    run = {"asked_at": [10.0, 11.0, 12.0, 130.0], "token_s": [0.1, 0.3, None, 0.1]}
    assert late_percent(run, 0.2, [10.0, 130.0]) == [100, 0]
