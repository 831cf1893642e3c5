"""The clock that the other tests here trust."""

import asyncio

import pytest

from benchmarks.harness.virtual_clock import VirtualExecutor, run_virtual


def test_a_day_of_sleep_takes_no_time() -> None:
    async def sleep() -> float:
        await asyncio.sleep(86400)
        return asyncio.get_running_loop().time()

    assert run_virtual(sleep()) == pytest.approx(86400)


def test_waiting_for_nothing_is_a_deadlock() -> None:
    async def wait() -> None:
        await asyncio.Event().wait()

    with pytest.raises(RuntimeError, match="deadlock"):
        run_virtual(wait())


def test_time_stands_still_while_a_job_runs() -> None:
    async def work() -> float:
        loop = asyncio.get_running_loop()
        with VirtualExecutor(loop) as executor:
            timer = asyncio.create_task(asyncio.sleep(1))
            for _ in range(100):
                await loop.run_in_executor(executor, lambda: sum(range(1000)))
            assert await asyncio.to_thread(lambda: 7) == 7
            assert not timer.done()
            await timer
        return loop.time()

    assert run_virtual(work()) == pytest.approx(1)


def test_a_job_hands_over_what_it_raised() -> None:
    async def fail() -> None:
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(lambda: 1 / 0)

    run_virtual(fail())


def test_jobs_run_in_their_order_after_what_the_loop_has_to_do() -> None:
    async def race() -> list[str]:
        loop, order = asyncio.get_running_loop(), []
        with VirtualExecutor(loop) as other:
            jobs = [
                loop.run_in_executor(executor, order.append, name)
                for executor, name in ((other, "first job"), (None, "second job"))
            ]
            for _ in range(50):
                await asyncio.sleep(0)
            order.append("loop")
            await asyncio.gather(*jobs)
        return order

    assert run_virtual(race()) == ["loop", "first job", "second job"]
