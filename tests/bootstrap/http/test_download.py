"""Fetching from several donors in virtual time: who is asked, and what a bad donor costs."""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.state_fetcher import CATCH_UPS_MAX
from p2pdiloco_bootstrap.http.download import DonorSlots, Download, NotGathered, gather_chunks
from p2pdiloco_daemon.storage.lineage_log import LEASE_S

MB = 1 << 20
DATA = bytes(range(251)) * (12 * MB // 251)


class Donors:
    """Donors that send `DATA` at so many chunks per second, until they break."""

    def __init__(self, chunks_per_s: dict[str, float]) -> None:
        self.chunks_per_s = chunks_per_s
        self.asked: Counter[str] = Counter()
        self.breaks: dict[str, Exception] = {}
        self.works_first: Counter[str] = Counter()
        """Chunks that a donor gives before it breaks."""

    async def fetch(
        self, donor: str, start: int, place: memoryview, progress: Callable[[int], None]
    ) -> None:
        self.asked[donor] += 1
        if donor in self.breaks and self.asked[donor] > self.works_first[donor]:
            raise self.breaks[donor]
        for tenths in range(1, 11):
            await asyncio.sleep(0.1 / self.chunks_per_s[donor])
            progress(tenths * len(place) // 10)
        place[:] = DATA[start : start + len(place)]

    def gather(self, body: Download | None = None) -> tuple[Download, float]:
        body = body or Download(len(DATA))

        async def timed() -> float:
            await gather_chunks(list(self.chunks_per_s), body, self.fetch)
            return asyncio.get_running_loop().time()

        return body, run_virtual(timed())


def test_equal_donors_share_the_chunks() -> None:
    donors = Donors({"a": 1, "b": 1, "c": 1})
    gathered, took_s = donors.gather()
    assert gathered.data == DATA
    assert donors.asked == {"a": 4, "b": 4, "c": 4}
    assert took_s == pytest.approx(2.0)


def test_the_bytes_received_rise_between_whole_chunks_and_end_at_the_size() -> None:
    donors, body, seen = Donors({"slow": 0.1, "fast": 1}), Download(len(DATA)), []

    async def watch() -> None:
        gathering = asyncio.create_task(gather_chunks(["slow", "fast"], body, donors.fetch))
        while not gathering.done():
            await asyncio.sleep(0.25)
            seen.append(body.num_bytes_received)

    run_virtual(watch())
    assert seen == sorted(seen) and 0 < seen[0] < MB and seen[-1] == len(DATA)


def test_a_fast_donor_gives_more() -> None:
    donors = Donors({"slow": 1, "fast": 5})
    gathered, _ = donors.gather()
    assert gathered.data == DATA
    assert Counter(gathered.donors.values())["fast"] >= 9


def test_capped_donors_do_not_keep_a_fast_one_from_several_states() -> None:
    async def seconds_for_four(donor_slots: DonorSlots | None) -> float:
        donors, slots = Donors({"capped": 0.05, "also": 0.05, "fast": 5}), asyncio.Semaphore(8)
        async with asyncio.TaskGroup() as tasks:
            for body in (bodies := [Download(len(DATA)) for _ in range(4)]):
                body.slots, body.donor_slots = slots, donor_slots
                tasks.create_task(gather_chunks(list(donors.chunks_per_s), body, donors.fetch))
        assert all(body.data == DATA for body in bodies)
        return asyncio.get_running_loop().time()

    assert (
        run_virtual(seconds_for_four(DonorSlots())) < 8 < 20 < run_virtual(seconds_for_four(None))
    )


def test_states_that_take_turns_at_1_mbit_s_are_read_again_within_their_lease() -> None:
    donors = Donors(dict.fromkeys("abcd", 1e6 / 8 / MB / 8))  # eight chunks share the link
    read_at, pauses = dict[tuple[int, str], float](), list[float]()

    async def fetch(state: int, donor: str, *chunk: Any) -> None:
        now = asyncio.get_running_loop().time()
        pauses.append(now - read_at.get((state, donor), now))
        read_at[state, donor] = now
        await donors.fetch(donor, *chunk)

    async def fetch_all() -> None:
        slots, donor_slots = asyncio.Semaphore(8), DonorSlots()
        async with asyncio.TaskGroup() as tasks:
            for state in range(CATCH_UPS_MAX):
                body = Download(len(DATA))
                body.slots, body.donor_slots = slots, donor_slots
                tasks.create_task(gather_chunks("abcd", body, partial(fetch, state)))

    run_virtual(fetch_all())
    assert 0.5 * LEASE_S < max(pauses) < LEASE_S


def test_a_donor_that_breaks_off_is_replaced_by_the_others() -> None:
    donors = Donors({"a": 1, "b": 1})
    donors.breaks["b"] = ConnectionError("reset")
    donors.works_first["b"] = 3
    gathered, took_s = donors.gather()
    assert gathered.data == DATA
    assert Counter(gathered.donors.values()) == {"a": 9, "b": 3}
    assert took_s < 6


def test_a_donor_recovers_from_one_failure() -> None:
    donors = Donors({"only": 1})
    failures = iter([ConnectionError("reset"), TimeoutError("silent")])

    async def fetch(
        donor: str, start: int, place: memoryview, progress: Callable[[int], None]
    ) -> None:
        for failure in failures:
            raise failure
        await donors.fetch(donor, start, place, progress)

    body = Download(len(DATA))
    run_virtual(gather_chunks(["only"], body, fetch))
    assert body.data == DATA


def test_a_hung_donor_costs_the_stall_time_only() -> None:
    donors = Donors({"a": 10, "hung": 1e-9})
    gathered, took_s = donors.gather()
    assert gathered.data == DATA
    assert set(gathered.donors.values()) == {"a"}
    assert took_s < 3.5


def test_a_slow_last_chunk_is_asked_of_a_faster_donor_too() -> None:
    donors = Donors({"a": 10, "slow": 0.01})
    gathered, took_s = donors.gather()
    assert gathered.data == DATA
    assert took_s < 3


def test_moving_donors_are_not_asked_twice_on_a_slow_line() -> None:
    donors = Donors({"a": 0.1, "b": 0.1})
    donors.gather()
    assert donors.asked.total() == 12


def test_a_rest_in_a_long_fetch_is_no_stall() -> None:
    donors = Donors({"a": 0.095, "resting": 0.05})
    steps = iter(range(1000))

    async def fetch(
        donor: str, start: int, place: memoryview, progress: Callable[[int], None]
    ) -> None:
        def rest(num_bytes: int) -> None:
            if donor == "a" or next(steps) % 4 > 1:
                progress(num_bytes)

        await donors.fetch(donor, start, place, rest)

    body = Download(len(DATA))
    body.data[:MB] = DATA[:MB]
    body.add_kept([(0, MB)])
    run_virtual(gather_chunks(["a", "resting"], body, fetch))
    assert body.data == DATA
    assert donors.asked.total() == 11


def test_a_donor_without_the_bytes_is_asked_once_per_worker() -> None:
    donors = Donors({"empty": 1, "b": 1})
    donors.breaks["empty"] = PeerError("404 not kept here")
    gathered, _ = donors.gather()
    assert gathered.data == DATA
    assert donors.asked["empty"] <= 2


def test_four_donors_work_and_the_others_wait_in_reserve() -> None:
    donors = Donors(dict.fromkeys("abcdef", 1))
    donors.breaks["b"] = PeerError("404 not kept here")
    gathered, _ = donors.gather()
    assert gathered.data == DATA
    assert set(gathered.donors.values()) == {"a", "c", "d", "e"}
    assert donors.asked["f"] == 0


def test_no_donor_left_names_the_reason_of_each() -> None:
    donors = Donors({"a": 1, "b": 1})
    donors.breaks |= {"a": ConnectionError("refused"), "b": PeerError("404 not kept here")}
    with pytest.raises(NotGathered) as caught:
        donors.gather()
    assert caught.value.reasons == {"a": "refused", "b": "404 not kept here"}


def test_cancelling_a_fetch_ends_its_workers() -> None:
    async def cancelled() -> int:
        donors = Donors({"a": 1e-9})
        body = Download(len(DATA))
        task = asyncio.create_task(gather_chunks(["a"], body, donors.fetch))
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.wait([task])
        return len(asyncio.all_tasks())

    assert run_virtual(cancelled()) == 1
