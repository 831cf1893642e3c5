"""Jobs of the worker thread pause for answers, on a clock that only pauses and jobs advance."""

import asyncio
from collections.abc import Callable, Iterator
from math import inf

import numpy as np
import pytest

from p2pdiloco.compress.codec import PIECE_VALUES, decode, encode
from p2pdiloco.compress.yield_points import yield_point
from p2pdiloco.optim.paging import pieces
from p2pdiloco.pacing.pauses import PAUSES_MAX_S, QUEUED_MAX_S, RESERVED_JOBS, PauseAllowance
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.system.yielding_thread import PAUSE_S, YieldingThread
from p2pdiloco_daemon.training.rl.yielding import Yielding, are_cores_scarce

AMPLE = PauseAllowance(seconds=inf, since=0.0, deadline=inf)
VALUES = np.random.default_rng(0).standard_normal(3 * PIECE_VALUES, np.float32)
SPARSE = encode(VALUES, "sparse")
DENSE = encode(VALUES, "int8")


class Thread(YieldingThread):
    def __init__(self) -> None:
        super().__init__(lambda: self.now, self.spend)
        self.now = 1000.0

    def spend(self, seconds: float) -> None:
        self.now += seconds

    def pauses_for(self, seconds: float, job: Callable[[], object] = yield_point) -> bool:
        before_s = self.paused_s
        self.submit(job).result()
        return abs(self.paused_s - before_s - seconds) < 2 * PAUSE_S


@pytest.fixture
def thread() -> Iterator[Thread]:
    with Thread() as running:
        running.should_yield = lambda: True
        running.allow(AMPLE, 0.0)
        yield running


@pytest.mark.parametrize(
    "job",
    [
        pytest.param(lambda: encode(VALUES, "sparse"), id="encode"),
        pytest.param(lambda: decode(SPARSE, VALUES.size, "sparse").tobytes(), id="sparse"),
        pytest.param(lambda: decode(DENSE, VALUES.size, "int8").tobytes(), id="dense"),
        pytest.param(lambda: [piece.sum() for piece in pieces(VALUES)], id="walk"),
    ],
)
def test_arithmetic_can_pause_at_each_piece(thread: Thread, job: Callable[[], object]) -> None:
    thread.should_yield = lambda: not thread.is_paused
    assert thread.submit(job).result() == job()
    assert thread.paused_s == pytest.approx(3 * PAUSE_S)


def test_a_pause_ends_with_the_answer(thread: Thread) -> None:
    answered_at = thread.now + 1.5
    thread.should_yield = lambda: thread.now < answered_at
    assert thread.pauses_for(1.5)
    assert not thread.is_paused


def test_endless_requests_get_one_allowance_for_each_merge(thread: Thread) -> None:
    assert thread.pauses_for(PAUSES_MAX_S)
    assert thread.pauses_for(0)
    thread.allow(PauseAllowance(seconds=2, since=50, deadline=inf), 50)
    assert thread.pauses_for(2)


def test_a_pause_leaves_time_for_the_work_before_a_deadline(thread: Thread) -> None:
    thread.submit(thread.spend, 1.0).result()
    thread.allow(PauseAllowance(seconds=inf, since=50, deadline=55), 50)
    assert thread.pauses_for(5 - RESERVED_JOBS)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_job_that_waits_shortens_the_pause(thread: Thread, is_cancelled: bool) -> None:
    def job() -> None:
        queued = thread.submit(int)
        if is_cancelled:
            queued.cancel()
        yield_point()

    assert thread.pauses_for(PAUSES_MAX_S if is_cancelled else QUEUED_MAX_S, job)


def test_pauses_are_in_the_status_and_end_when_the_node_leaves(thread: Thread) -> None:
    def allowance() -> PauseAllowance:
        return PauseAllowance(seconds=2, since=-inf, deadline=inf)

    async def serve_and_leave() -> None:
        running = asyncio.create_task(yielding.run())
        await asyncio.sleep(0)
        assert thread.pauses_for(2)
        thread.allow(AMPLE, 0.0)
        running.cancel()

    yielding = Yielding(thread, lambda: True, allowance)
    asyncio.run(serve_and_leave())
    assert thread.pauses_for(0)
    assert yielding.add_to(view.Rollouts()).merges_paused_s == thread.paused_s


@pytest.mark.parametrize(
    ("device", "threads", "num_cores", "are_scarce"),
    [
        ("cpu", 1, 2, True),
        ("cpu", 4, 8, True),
        ("cpu", 3, 8, False),
        ("cuda", 4, 4, False),
        ("cuda", 1, 2, True),
    ],
)
def test_merges_yield_only_without_a_free_core(
    device: str, threads: int, num_cores: int, are_scarce: bool
) -> None:
    assert are_cores_scarce(device, threads, 2, num_cores) == are_scarce
