from collections.abc import Iterable
from dataclasses import replace
from itertools import cycle

import pytest

from p2pdiloco.pacing.calibration import LatencySample
from p2pdiloco.pacing.forecast import LoadForecast, Prospect, SyncLength, SyncProfile
from p2pdiloco.pacing.pacer import Pacer, Served
from p2pdiloco.pacing.policies import Calibrated, Moment, Pressure

CYCLES = ([1.0] * 12 + [9.0] * 6) * 12


def prospect_after(rates: Iterable[float], left_s: float = 15.0) -> Prospect:
    load_forecast = LoadForecast()
    for rate in rates:
        load_forecast.add(0, rate, 0, syncing=False)
    load_forecast.fit([0.5])
    prospect = load_forecast.prospect(left_s)
    assert prospect
    return prospect


@pytest.mark.parametrize("rate", [0.0, 4.0, 1e6])
def test_under_a_constant_load_waiting_gains_nothing(rate: float) -> None:
    assert prospect_after([rate] * 60) == pytest.approx((1.5 * rate,) * 2, rel=1e-4)


def test_a_burst_is_waited_out() -> None:
    now, later = prospect_after(CYCLES[:-4])
    assert later < now / 2


def test_of_two_moments_at_one_load_that_after_a_burst_is_better_than_that_before() -> None:
    after, before = (prospect_after(CYCLES + [1.0] * quiet_s) for quiet_s in (3, 12))
    assert after.now < before.now / 2
    assert before.later < before.now


def test_the_length_of_a_sync_includes_its_short_pauses() -> None:
    length = SyncLength()
    for second in "..##..###.....#######....":
        length.add(second == "#")
    assert length.seconds == 7


def test_one_endless_sync_does_not_change_the_usual_length() -> None:
    length = SyncLength()
    for second in "#####..." * 4 + "#" * 3600 + "...":
        length.add(second == "#")
    assert length.seconds == 5


def test_a_profile_is_even_until_answers_show_which_seconds_disturb() -> None:
    profile = SyncProfile()
    assert profile.weights() == [1.0] * 3
    for second in "--.-#....." * 20:
        profile.add(second != ".", 10, 10 * (second == "#"))
    assert profile.weights() == pytest.approx([0, 0, 0, 0, 5], abs=0.3)


@pytest.mark.parametrize(("sync", "is_burst_better"), [("##------", False), ("------##", True)])
def test_a_sync_that_disturbs_only_at_its_end_begins_in_a_burst(
    sync: str, is_burst_better: bool
) -> None:
    def cost_after(rates: list[float]) -> float:
        load_forecast = LoadForecast()
        pacer = Pacer(Calibrated(load_forecast=load_forecast))
        for rate, second in zip(rates, cycle(sync + "." * 11), strict=False):
            answer = LatencySample(0.5 if second == "#" else 0.1, rate, second != ".")
            served = Served(0.2, rate, rate, (answer,) * int(rate), syncing=answer.syncing)
            pacer.measured(Pressure(), served)
        prospect = load_forecast.prospect(15.0)
        assert prospect
        return prospect.now

    in_burst, in_pause = cost_after(CYCLES[:-4]), cost_after(CYCLES + [1.0] * 7)
    assert (in_burst < in_pause) == is_burst_better


def test_a_sync_waits_for_a_long_answer_although_no_request_arrives() -> None:
    pacer = Pacer(Calibrated())
    slowed = tuple(LatencySample(0.1 + 0.4 * (n % 2), 0, n % 2 == 1) for n in range(100))
    pacer.measured(Pressure(), Served(0.2, 0, 0, slowed))
    moment = Moment(fragment=0, version=1, steps=10, tokens=0, opens=10, closes=40, step_s=1.0)
    syncs = []
    for second in range(400):
        active, rate = int(second % 40 < 10), float(second % 40 == 0)
        pacer.measured(Pressure(), Served(0.2, 0, rate, active=active))
        syncs.append(pacer.decide(replace(moment, forecast=pacer.forecast)).sync)
    assert not any(syncs[360:370]) and any(syncs[370:375])


def test_own_completions_and_another_server_have_separate_models() -> None:
    pacer, answers = Pacer(Calibrated()), (LatencySample(0.01, 1, False),)
    own = Served(0.02, 1, 1.0, answers, per_token=True)
    pacer.measured(Pressure(), own)
    pacer.measured(Pressure(), Served(2.0, 1, 1.0))
    assert pacer.forecast is None
    pacer.measured(Pressure(), own)
    assert pacer.model.num_answers == 2
