"""A new learner is told how many before it ran out of memory."""

import asyncio
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest
from learner_stage import open_stage

from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco_daemon.storage.layout import INNER_CHECKPOINT_FILE
from p2pdiloco_daemon.training.learner.messages import Fitted, Ready, StepsDone
from p2pdiloco_daemon.training.learner.supervision.learner import (
    Died,
    Learner,
    LearnerEvent,
    LearnerOptions,
    running_learner,
)

CRAMPED_ONCE = """
import pathlib, runpy, torch
from torch.optim.optimizer import register_optimizer_step_post_hook

def fail(*_):
    pathlib.Path(__file__).with_name("failed").touch()
    raise torch.OutOfMemoryError("CUDA out of memory")

if not pathlib.Path(__file__).with_name("failed").exists():
    register_optimizer_step_post_hook(fail)
runpy.run_module("p2pdiloco_daemon.training.learner.child.process", run_name="__main__")
"""


@pytest.mark.parametrize(("signal", "rise", "num_kills"), [(9, 1, 1), (9, 0, 0), (15, 1, 0)])
def test_only_a_sigkill_that_the_kernel_counted_is_out_of_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signal: int, rise: int, num_kills: int
) -> None:
    dying = [sys.executable, "-c", f"import signal; signal.raise_signal({signal})"]
    monkeypatch.setattr("p2pdiloco_daemon.system.processes.child.bound_command", lambda *_: dying)
    monkeypatch.setattr(
        "p2pdiloco_daemon.training.learner.supervision.learner.count_oom_kills",
        count(5, rise).__next__,
    )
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
                assert learner._start_command().host_ran_out == bool(num_kills)

    asyncio.run(scenario())


@pytest.mark.exhaustive
def test_a_half_applied_step_is_not_saved_and_the_next_learner_is_smaller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cramped_once.py").write_text(CRAMPED_ONCE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(Learner, "module", "cramped_once")
    spec = made_up_spec(RunSpec(name="a", data=DataSpec(sequence_length=32)))

    async def scenario() -> None:
        async with open_stage(tmp_path, spec, is_forked=False) as stage:
            stage.install_all(version=0)
            died = await stage.next((Died, StepsDone))
            assert isinstance(died, Died) and "out of memory in InnerOptimizer.step" in died.reason
            assert not (tmp_path / INNER_CHECKPOINT_FILE).exists()
            since = stage.events.index(died)
            await stage.next(Ready, since)
            stage.install_all(version=0)
            await stage.steps(2)
            first, second = await stage.next(Fitted), await stage.next(Fitted, since)
            assert second.micro_batch_size == first.micro_batch_size // 2
            assert second.reason == "an earlier learner ran out of memory"

    asyncio.run(scenario())
