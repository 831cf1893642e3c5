"""Limits and pauses as people type them."""

from datetime import UTC, datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import AMOUNT_MAX, Allowance
from p2pdiloco.limits.settings import NAMES, Limits, Machine, spare_threads
from p2pdiloco.limits.times import is_time_of_day, read_instant

MACHINE = Machine(memory_bytes=16 << 30, num_cores=8)
NOON = datetime(2027, 1, 4, 12, tzinfo=UTC).timestamp()
SEEDED = settings(derandomize=True, deadline=None, database=None)


@pytest.mark.parametrize(
    ("name", "shown", "spellings"),
    [
        ("upload", "5Mbit/s", "5mbit|5 Mbit/s|5Mbps|5mbps|5 Mb/s|5000kbit|5 megabits per second"),
        ("upload", "4.8Mbit/s", "600kB/s|600 KB/s|0.6MB/s|0,6 MBps|4.8\u00a0Mbit"),
        ("memory", "8GB", "8GB|8g|8 gb|8G|8000MB| 8 gigabytes "),
        ("memory", "8GiB", "8 GiB|8gi|8192MiB"),
        ("memory", "8.589GB", "50%|50 %"),
        ("threads", "4", "4|50%"),
        ("hours", "22:00-07:00", "22:00-07:00|22-7|10pm-7am|10 PM to 7 a.m.|22.00 \u2013 7.00"),
        ("hours", "18:00-00:00", "18:00-24:00|6pm-midnight"),
        ("hours", "12:00-13:00,00:00-06:00", "noon-1pm, 12am-6am"),
        ("traffic", "20GB/day", "20GB/day|20 GB per day|20g/d|20GB a day|20GB daily"),
        ("traffic", "1.5TB/month", "1.5TB/month|1,5 tb / mo"),
        ("writes", "500GB/day", "500GB/day|0.5 TB a day"),
        ("writes", None, "none"),
        ("on_battery", "no", "no|No|false|off"),
        ("on_battery", None, "yes|none"),
        ("upload", None, "none|None|unlimited"),
    ],
)
def test_spellings_of_a_limit_mean_the_same(name: str, shown: str | None, spellings: str) -> None:
    before = Limits(upload_bits_per_s=10**9)
    for text in spellings.split("|"):
        assert before.changed({name: text}, MACHINE).texts() == before.texts() | {name: shown}, text


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("upload", "5", "bits or bytes; write 5Mbit or 5MB/s"),
        ("upload", "0", "no limit or nothing at all; write none"),
        ("upload", "5mb/s", "bits or bytes"),
        ("upload", "600k", "write 600kbit or 600kB/s"),
        ("upload", "5kbit", "at least 500kbit/s"),
        ("upload", "50%", "expected a rate"),
        ("memory", "8", "no unit"),
        ("memory", "-8GB", "expected a size"),
        ("memory", "1,500MB", "can mean 1500 or 1.500"),
        ("memory", "150%", "at most 100%"),
        ("memory", "8gbit", "expected a size"),
        ("memory", "", "none to lift"),
        ("memory", ["8GB"], "short text"),
        ("threads", "0", "from 1"),
        ("threads", True, "from 1"),
        ("hours", "9-5", "morning or evening"),
        ("hours", "10-7am", "morning or evening"),
        ("hours", "22:00-25:00", "25:00 is not a time of day"),
        ("hours", "00:00-24:00", "to run all day"),
        ("traffic", "20GB", "per day, week or month"),
        ("traffic", "20GB/year", "per day, week or month"),
        *(
            ("writes", text, "5GB/day or more, or none for the default")
            for text in ("unlimited", "0", "500GB", "1GB/day", "1TB/month")
        ),
        ("on_battery", "maybe", "yes or no"),
    ],
)
def test_a_refusal_names_the_limit_and_the_cause(name: str, value: object, cause: str) -> None:
    with pytest.raises(UserError, match=f"^{name}: .*{cause}"):
        Limits().changed({name: value}, MACHINE)


@SEEDED
@given(st.integers(10**6, AMOUNT_MAX) | st.integers(1, 10**6).map(lambda n: n << 20))
def test_what_is_shown_reads_back_exactly(amount: int) -> None:
    limits = Limits(upload_bits_per_s=amount, memory_bytes=amount, traffic=Allowance(amount, "day"))
    assert Limits().changed(limits.texts()) == limits


_PIECES = st.sampled_from([*"0159:-.,/% \u00b2\u0663\u212agmkibhs", "pm", "day"])


@settings(SEEDED, max_examples=300)
@given(st.lists(_PIECES, max_size=8).map("".join))
def test_any_text_is_refused_in_words_or_survives_a_restart(text: str) -> None:
    for name in NAMES:
        try:
            limits = Limits().changed({name: text}, MACHINE)
        except UserError as error:
            assert str(error).startswith(f"{name}: ")
        else:
            assert Limits().changed(limits.texts()) == limits


@pytest.mark.parametrize(
    ("minutes", "spellings"),
    [
        (90, "90min|90m|1h30m|1h30|1.5h|1,5 hours|for 1 hour and 30 minutes"),
        (360, "until 18:00|18:00|until 6pm|Until 6 PM|till 18"),
        (720, "until midnight|until 24:00"),
        (1440, "1d|until 12:00"),
    ],
)
def test_spellings_of_a_pause_mean_the_same(minutes: int, spellings: str) -> None:
    assert {read_instant(text, NOON, UTC) for text in spellings.split("|")} == {NOON + 60 * minutes}


def test_a_time_of_day_is_told_from_a_length() -> None:
    assert all(map(is_time_of_day, ("07:00", "until 18", "7 AM", "noon")))
    assert not any(map(is_time_of_day, ("8h", "1h30", "for 2 days")))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("2", "no unit"),
        ("until 6", "6am or 6pm"),
        ("until 18h", "write until 18:00, or for 18h"),
        ("till 7h30", "write until 07:30, or for 7h30"),
        ("for 1:30", "1:30 is a time of day"),
        ("until 13pm", "not a time of day"),
        ("0h", "from a second"),
        ("999999d", "366 days"),
        ("-2h", "expected a length"),
        ("2 months", "expected a length"),
        ("", "expected a length"),
    ],
)
def test_an_unclear_pause_is_refused(text: str, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        read_instant(text, NOON, UTC)


def test_the_default_threads_leave_cores_free() -> None:
    assert [spare_threads(cores) for cores in (1, 2, 4, 8, 16)] == [1, 1, 3, 6, 12]
