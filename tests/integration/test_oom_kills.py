"""A new learner is told how many before it ran out of memory."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.learner.learner import Died, LearnerEvent, LearnerOptions, running_learner


@pytest.mark.parametrize(("signal", "rise", "num_kills"), [(9, 1, 1), (9, 0, 0), (15, 1, 0)])
def test_only_a_sigkill_that_the_kernel_counted_is_out_of_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signal: int, rise: int, num_kills: int
) -> None:
    dying = [sys.executable, "-c", f"import signal; signal.raise_signal({signal})"]
    monkeypatch.setattr("p2pdiloco_daemon.system.processes.child.bound_command", lambda *_: dying)
    monkeypatch.setattr("p2pdiloco_daemon.learner.learner.count_oom_kills", count(5, rise).__next__)
    fragments = plan_fragments({"weight": (4,)}, 1, [])
    options = LearnerOptions(
        spec=RunSpec(name="a"), fragments=fragments, directory=tmp_path, node_key="a"
    )

    async def scenario() -> None:
        events: asyncio.Queue[LearnerEvent] = asyncio.Queue()
        with ThreadPoolExecutor(1) as executor:
            async with running_learner(options, events.put_nowait, executor) as learner:
                died = await events.get()
                assert isinstance(died, Died)
                assert ("ended: out of memory" in died.reason) == bool(num_kills)
                assert learner._start_command().num_oom_kills == num_kills

    asyncio.run(scenario())
