"""When a silent child counts as hung, with the shipped deadlines on the virtual clock."""

import asyncio
import errno
import os
from collections.abc import Iterable
from unittest.mock import Mock

import psutil
import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.children import Usage
from p2pdiloco_daemon.system.processes import watchdog
from p2pdiloco_daemon.system.processes.watchdog import Activity, Watchdog

FOREVER = 1e6
STOPPED, ASLEEP, SPINNING = Usage("stopped"), Usage(), Usage("running", 1.0)
STARVED, DOWNLOADING = Usage("running", 0.01), Usage(disk_bytes=100_000)
ON_A_SLOW_SHARE = Usage("disk-sleep")
"""What a process uses in a second."""


def killed_after(
    work: Iterable[tuple[Activity, float]], rate: Usage, dog: Watchdog | None = None
) -> float | None:
    """Returns how long the piece of work had lasted in which the process was given up."""
    dog = dog or Watchdog()

    def usage_of(_pid: int) -> Usage:
        now = asyncio.get_running_loop().time()
        return Usage(rate.status, rate.cpu_s * now, int(rate.disk_bytes * now))

    async def main() -> float | None:
        dog.reset()
        now, hang = asyncio.get_running_loop().time, asyncio.create_task(dog.until_hung(0))
        for activity, seconds in work:
            dog.progress(activity)
            began = now()
            if (await asyncio.wait((hang,), timeout=seconds))[0]:
                return now() - began
        return None

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watchdog, "usage_of", usage_of)
        return run_virtual(main())


@pytest.mark.parametrize("activity", Activity)
def test_every_activity_has_a_deadline(activity: Activity) -> None:
    beating = ("WARMING_UP", "TRAINING", "EVALUATING", "GENERATING", "WAITING")
    spinning_s = 300 if activity.name in beating else 3900
    rates = (STOPPED, ASLEEP, SPINNING, DOWNLOADING)
    found = [killed_after([(activity, FOREVER)], rate) for rate in rates]
    assert found == pytest.approx([20, 300, spinning_s, 3900], rel=0.11)


@pytest.mark.parametrize(
    ("work", "rate"),
    [
        ([(Activity.LOADING, 3600)], DOWNLOADING),
        ([(Activity.LOADING, 3600)], SPINNING),
        ([(Activity.LOADING, 3600)], ON_A_SLOW_SHARE),
        ([(Activity.TRAINING, 1), (Activity.COMPILING, 3000)], STARVED),
        ([(Activity.FIRST_STEP, 500), (Activity.TRAINING_UNOBSERVED, 2000)], SPINNING),
        ([(Activity.TRAINING, 1), *[(Activity.TRAINING, 250)] * 20], STARVED),
        ([(Activity.TRAINING, 1), (Activity.TRAINING, 600)], DOWNLOADING),
        ([(Activity.WAITING, watchdog.HEARTBEAT_S)] * 1000, ASLEEP),
    ],
)
def test_a_slow_or_waiting_process_is_spared(work: list, rate: Usage) -> None:
    assert killed_after(work, rate) is None


def test_neither_slow_steps_nor_earlier_hangs_lengthen_the_deadline() -> None:
    work = [(Activity.FIRST_STEP, 400), (Activity.TRAINING, 250), (Activity.TRAINING, FOREVER)]
    dog = Watchdog()
    lives = [killed_after(work, SPINNING, dog) for _ in range(3)]
    assert lives == pytest.approx([watchdog.DEADLINE_S] * 3, abs=watchdog.POLL_S)


def test_a_machine_may_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        hang = asyncio.create_task(Watchdog().until_hung(0))
        await asyncio.sleep(5)
        asyncio.get_running_loop().selector.now += FOREVER
        assert not (await asyncio.wait((hang,), timeout=5))[0]

    monkeypatch.setattr(watchdog, "usage_of", lambda _: STOPPED)
    run_virtual(main())


@pytest.mark.parametrize(
    ("is_linux", "reported", "believed"),
    [(True, "running", "running"), (False, "running", "sleeping"), (False, "stopped", "stopped")],
)
def test_only_linux_is_believed_that_a_process_waits_for_a_core(
    is_linux: bool, reported: str, believed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "LINUX", is_linux)
    monkeypatch.setattr(psutil.Process, "status", lambda _: reported)
    assert watchdog.usage_of(os.getpid()).status == believed


def test_a_daemon_without_free_descriptors_sees_an_idle_child(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(psutil, "Process", Mock(side_effect=OSError(errno.EMFILE, "too many")))
    assert watchdog.usage_of(os.getpid()) == ASLEEP
