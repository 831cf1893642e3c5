"""The replay of the pacing benchmarks on made-up traces, the live one's arms, and statistics."""

from collections import Counter
from itertools import pairwise

import pytest

from benchmarks.harness.intervals import t_interval
from benchmarks.harness.reporting import RESULTS, read_json
from benchmarks.pacing.arms import ARMS, Block, InterleavedPacer, blocks_of
from benchmarks.pacing.comparison import share_of_oracle
from benchmarks.pacing.loads import BURST_RATE, Schedule
from benchmarks.pacing.replay import POLICIES, Outcome, Replay, Trace
from benchmarks.pacing.serving import ROUNDS, report, summary
from benchmarks.pacing.simulated import TARGET_S, modelled_trace
from p2pdiloco.pacing.pacer import Served
from p2pdiloco.pacing.policies import Moment, Pressure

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


def test_the_arms_of_a_round_share_their_load_and_take_each_place_equally_often() -> None:
    blocks = blocks_of(seed=1, num_rounds=6, num_bursts=3, warm_up_bursts=2)
    rounds = [blocks[first : first + len(ARMS)] for first in range(1, len(blocks), len(ARMS))]
    assert all(len({block.load for block in each}) == 1 for each in rounds)
    places = Counter((block.arm, place) for each in rounds for place, block in enumerate(each))
    assert list(places.values()) == [2] * 9
    bursts = [(b.start + on, b.start + off) for b in blocks for on, off in b.load.bursts]
    assert all(6 <= after[0] - before[1] <= 18 for before, after in pairwise(bursts))


def test_a_resumed_run_has_the_remaining_rounds_right_after_its_warm_up() -> None:
    warm_up, *whole = blocks_of(1, 12, 3, 12)
    _, *rest = blocks_of(1, 12, 3, 12, num_done=5)
    assert [(b.arm, b.load) for b in rest] == [(b.arm, b.load) for b in whole[5 * len(ARMS) :]]
    assert rest[0].start == warm_up.end


def test_the_baselines_repeat_the_delays_of_calibrated_whatever_the_load() -> None:
    blocks, now = blocks_of(1, 1, 1, 1), 0.0
    pacer = InterleavedPacer(blocks, lambda: now, lambda _: None)

    def merges_at(version: int, calm_from: int) -> int:
        moments = (
            Moment(
                fragment=0,
                version=version,
                steps=steps,
                tokens=0,
                opens=8,
                closes=16,
                step_s=0.25,
                pressure=Pressure(serving=float(steps < calm_from)),
            )
            for steps in range(8, 17)
        )
        return next(moment.steps for moment in moments if not pacer.asks_for_time(moment))

    assert merges_at(1, calm_from=11) == 11
    starts = {block.arm: block.start for block in blocks}
    now = starts["calibrated"]
    assert merges_at(2, calm_from=15) == 15
    now = starts["fixed"]
    assert {merges_at(version, calm_from=version) for version in range(3, 20)} == {13}
    now = starts["random"]
    assert {merges_at(version, calm_from=version - 17) for version in range(20, 37)} == {11, 15}


def test_the_target_stays_as_it_is_when_the_warm_up_ends() -> None:
    blocks, now, told = blocks_of(1, 1, 1, 1), 0.0, list[float]()
    pacer = InterleavedPacer(blocks, lambda: now, told.append)
    pacer.measured(Pressure(), Served(0.1, load=1, rate=1))
    now = blocks[1].start
    for target_s in (0.2, 0.3):
        pacer.measured(Pressure(), Served(target_s, load=1, rate=1))
    assert told == [0.2] and pacer.served and pacer.served.target_s == 0.2


def test_a_live_report_counts_failures_as_late_and_leaves_out_an_unfinished_round() -> None:
    load = Schedule("bursty", seed=0, length_s=10.0)
    answers = {arm: [0.1, 0.1, 0.3, 0.1 if arm == "calibrated" else None] for arm in ARMS}
    one_round = [summary(Block(arm, 10.0, load), answers[arm], 0.2, [5.0, 15.0]) for arm in ARMS]
    told = report({"note": "", "target_s": 0.2, "blocks": 5 * one_round + one_round[:1]})
    assert "| calibrated | 5 | 25.0 |  |" in told
    assert "| fixed | 5 | 50.0 | 25.0 (25.0 to 25.0) |" in told
    assert "not shown" in told


@pytest.mark.parametrize(("num", "critical"), [(2, 12.706), (12, 2.201), (48, 2.012)])
def test_the_interval_has_the_width_of_students_table(num: int, critical: float) -> None:
    margin = critical / (num - 1) ** 0.5
    expected = (5, 5 - margin, 5 + margin)
    assert t_interval([4.0, 6.0] * (num // 2)) == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize(
    ("merges", "row", "verdict"),
    [
        (2, "30.0 | 10.0 (10.0 to 10.0)", "The gain is shown"),
        (8, "30.0 | -5.0 (-5.0 to -5.0)", "does not clearly beat `fixed`."),
    ],
)
def test_a_baseline_is_excused_for_more_merges_and_not_charged_for_fewer(
    merges: int, row: str, verdict: str
) -> None:
    usual = {"seconds": 60, "requests": 100, "late": 30, "merges": 4}
    one_round = [
        usual | {"arm": "fixed", "merges": merges},
        usual | {"arm": "random"},
        usual | {"arm": "calibrated", "late": 20},
    ]
    told = report({"note": "", "target_s": 0.2, "blocks": ROUNDS * one_round})
    assert f"| fixed | {ROUNDS * merges} | {row} |" in told and verdict in told


def test_the_stored_report_follows_from_the_stored_blocks() -> None:
    path = RESULTS / "pacing" / "serving"
    assert path.with_suffix(".md").read_text() == report(read_json(path)) + "\n"
