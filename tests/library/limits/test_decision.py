"""When a node pauses, in zones with and without summer time."""

from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import DAYS_KEPT, Allowance, Usage, used_bytes, with_traffic
from p2pdiloco.limits.decision import (
    PLUGGED_S,
    UNPLUGGED_S,
    PauseState,
    Power,
    Situation,
    decide,
    lapsed,
    paused,
    resumed,
)
from p2pdiloco.limits.settings import Limits
from p2pdiloco.limits.times import Hours, read_instant

BERLIN = ZoneInfo("Europe/Berlin")
NIGHTS = Limits().changed({"hours": "22:00-07:00"})
SEEDED = settings(derandomize=True, deadline=None, database=None, max_examples=200)

_CHANGES = {
    "Europe/Berlin": ("2027-03-28", "2027-10-31"),
    "America/Santiago": ("2027-04-04", "2027-09-05"),  # at midnight
    "Australia/Lord_Howe": ("2027-04-04", "2027-10-03"),  # by half an hour
    "Asia/Kathmandu": ("2027-01-01",),
}
_MINUTES = st.integers(0, 1439) | st.sampled_from([0, 120, 150, 180])
_SPANS = st.tuples(_MINUTES, _MINUTES).filter(lambda span: span[0] != span[1])
LIMITS = st.builds(
    Limits,
    memory_bytes=st.none() | st.just(10**9),
    hours=st.none() | st.builds(Hours, st.lists(_SPANS, min_size=1, max_size=2).map(tuple)),
    traffic=st.none()
    | st.builds(Allowance, st.just(10), st.sampled_from(["day", "week", "month"])),
    runs_on_battery=st.booleans(),
)


@st.composite
def situations(draw: st.DrawFn) -> Situation:
    """Within a day and a half of a change of the clocks."""
    zone = draw(st.sampled_from(sorted(_CHANGES)))
    day = draw(st.sampled_from(_CHANGES[zone]))
    now = at(day, ZoneInfo(zone)).now + draw(st.integers(-130_000, 130_000))
    situation = Situation(now=now, zone=ZoneInfo(zone), is_on_battery=draw(st.booleans()))
    return replace(situation, usage={situation.today: draw(st.sampled_from([0, 9, 10]))})


def at(local: str, zone: ZoneInfo = BERLIN) -> Situation:
    return Situation(now=datetime.fromisoformat(local).replace(tzinfo=zone).timestamp(), zone=zone)


def sentence(limits: Limits, standing: PauseState, situation: Situation) -> str | None:
    pause = decide(limits, standing, situation)
    return pause.sentence if pause else None


@SEEDED
@given(LIMITS, situations(), st.none() | st.integers(1, 100_000), st.floats(0, 1))
def test_a_pause_holds_until_the_time_it_names_and_no_longer(
    limits: Limits, situation: Situation, asked_s: int | None, share: float
) -> None:
    standing = paused(PauseState(), situation.now + asked_s) if asked_s else PauseState()
    pause = decide(limits, standing, situation)
    if pause is None or pause.until is None:
        assert pause is None or pause.cause == "battery"
        return
    assert pause.until > situation.now
    during = replace(situation, now=situation.now + share * (pause.until - 1 - situation.now))
    still = decide(limits, standing, during)
    assert still and (still.cause, still.until) == (pause.cause, pause.until)
    after = decide(limits, standing, replace(situation, now=pause.until))
    assert after is None or after.cause != pause.cause


@SEEDED
@given(LIMITS, situations())
def test_a_node_runs_exactly_when_no_limit_forbids_it(limits: Limits, situation: Situation) -> None:
    clock = f"{datetime.fromtimestamp(situation.now, situation.zone):%H:%M}"
    spans = [span.split("-") for span in str(limits.hours).split(",")] if limits.hours else []
    in_hours = any(a <= clock < b if a < b else not b <= clock < a for a, b in spans)
    allowed = (
        (in_hours or not spans)
        and (limits.traffic is None or situation.usage[situation.today] < 10)
        and (limits.runs_on_battery or not situation.is_on_battery)
    )
    assert (decide(limits, PauseState(), situation) is None) == allowed


@SEEDED
@given(LIMITS, situations())
def test_each_resume_ends_one_cause_but_never_the_traffic_limit(
    limits: Limits, situation: Situation
) -> None:
    standing, ended = paused(PauseState(needed_bytes=2 * 10**9), None), set()
    while (pause := decide(limits, standing, situation)) and pause.cause != "traffic":
        assert pause.cause not in ended
        ended.add(pause.cause)
        standing = lapsed(resumed(limits, standing, situation), situation)
    assert bool(pause) == bool(limits.traffic and situation.usage[situation.today] >= 10)
    if pause:
        with pytest.raises(UserError, match="raise or lift"):
            resumed(limits, standing, situation)


def test_resuming_outside_the_hours_runs_until_they_next_end() -> None:
    afternoon = at("2027-01-04 15:00")
    assert (
        sentence(NIGHTS, PauseState(), afternoon)
        == "Paused until 22:00: this node runs only during 22:00-07:00."
    )
    early = resumed(NIGHTS, PauseState(), afternoon)
    times = ("2027-01-04 15:00", "2027-01-05 06:59", "2027-01-05 07:00", "2027-01-03 15:00")
    assert [decide(NIGHTS, early, at(time)) is None for time in times] == [True, True, False, False]


def test_a_pause_says_when_a_limit_follows_it() -> None:
    standing = paused(PauseState(), at("2027-01-05 08:00").now)
    now = at("2027-01-04 23:00")
    assert sentence(Limits(), standing, now) == "Paused until 08:00 tomorrow."
    assert sentence(NIGHTS, standing, now) == (
        "Paused until 08:00 tomorrow, and then by its limit on hours."
    )


def test_a_clock_that_is_set_back_does_not_revive_a_pause() -> None:
    standing = lapsed(paused(PauseState(), at("2027-01-04 18:00").now), at("2027-01-04 18:00"))
    assert decide(Limits(), standing, at("2027-01-04 17:00")) is None


@pytest.mark.parametrize(
    ("now", "text", "hours"),
    [
        ("2027-03-27 22:00", "until 07:00", 8),
        ("2027-10-30 22:00", "until 07:00", 10),
        ("2027-03-28 01:00", "until 02:30", 1.5),  # skipped
        ("2027-10-31 02:45", "until 02:30", 0.75),  # repeated
        ("2027-03-28 01:00", "2h", 2),
    ],
)
def test_a_time_of_day_follows_summer_time_and_a_length_does_not(
    now: str, text: str, hours: float
) -> None:
    assert read_instant(text, at(now).now, BERLIN) - at(now).now == 3600 * hours


def test_a_lack_of_memory_says_what_is_needed_and_ends_with_a_higher_limit() -> None:
    standing, now = PauseState(needed_bytes=1_234_000_000), Situation(now=0.0, zone=UTC)
    words = sentence(Limits(memory_bytes=10**9), standing, now)
    assert words and "needs about 1.3GB of memory, and the limit is 1GB" in words
    assert decide(Limits(memory_bytes=1_300_000_000), standing, now) is None


def test_traffic_adds_up_by_the_calendar_and_old_days_are_dropped() -> None:
    usage: Usage = {}
    wednesday = date(2027, 3, 10)
    for back in reversed(range(100)):
        usage = with_traffic(usage, wednesday - timedelta(back), 1)
    usage = with_traffic(with_traffic(usage, date(2099, 1, 1), 1000), wednesday, 1)
    assert [used_bytes(usage, wednesday, each) for each in ("day", "week", "month")] == [2, 4, 11]
    assert len(usage) == DAYS_KEPT


@SEEDED
@given(st.lists(st.tuples(st.booleans(), st.integers(1, 40)), max_size=12))
def test_only_a_lasting_change_of_power_counts(stretches: list[tuple[bool, int]]) -> None:
    readings = [reading for reading, length_s in stretches for _ in range(length_s)]
    power = Power(is_on_battery=False)
    for second, reading in enumerate(readings):
        before, power = power, power.after(reading, second)
        start = second - int(UNPLUGGED_S if reading else PLUGGED_S)
        has_lasted = start >= 0 and set(readings[start : second + 1]) == {reading}
        assert power.is_on_battery == (reading if has_lasted else before.is_on_battery)
