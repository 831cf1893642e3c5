"""The replay of the pacing benchmarks on made-up traces, and their statistics."""

import time
from pathlib import Path

import pytest

from benchmarks.links.probe import Probe
from benchmarks.pacing.arms import SERVER, OraclePacer
from benchmarks.pacing.comparison import share_of_oracle
from benchmarks.pacing.loads import BURST_RATE, Schedule
from benchmarks.pacing.replay import POLICIES, Outcome, Replay, Trace
from benchmarks.pacing.serving import late_percent
from benchmarks.pacing.simulated import TARGET_S, modelled_trace
from p2pdiloco.pacing.policies import Moment

TRACE = Trace(quiet=[(0.13, 0.02)], syncing=[(0.2, 0.1)], sync_s=[3.2], step_s=0.25)


def replayed(policy: str) -> Outcome:
    schedule = Schedule.drawn("bursty", 1, 200.0)
    return Replay(TRACE, schedule, 0.3, BURST_RATE, schedule.seed).run(POLICIES[policy])


@pytest.mark.parametrize("policy", sorted(POLICIES.keys() - {"fixed H"}))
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
    assert late_percent(run, [10.0, 130.0], usual_s=0.1) == [100, 0]


def test_a_span_in_which_the_whole_machine_is_slower_has_no_more_late_answers() -> None:
    run = {"asked_at": [0, 1, 2, 10, 11, 12], "token_s": [1, 1, 3, 5, 5, 15]}
    first, second = late_percent(run, [0, 10])
    assert first == second > 0


def test_the_live_oracle_makes_no_plan_before_its_window_opens(tmp_path: Path) -> None:
    (tmp_path / "start").write_text(str(time.monotonic()))
    idle = Schedule("bursty", seed=0, length_s=100.0)
    pacer = OraclePacer(idle, Probe(directory=tmp_path, name=SERVER, step_s=0.25))
    assert pacer.asks_for_time(
        Moment(fragment=0, version=1, steps=0, tokens=0, opens=8, closes=16, step_s=0.25)
    )
    assert not pacer.asks_for_time(
        Moment(fragment=0, version=1, steps=8, tokens=0, opens=8, closes=16, step_s=0.25)
    )
