"""What the daemon concludes from a learner's warm-up and from its exit code."""

import asyncio
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.models.memory.fit import Precision, Preferences
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.processes.shared_memory import open_memory_file
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.messages import Alive
from p2pdiloco_daemon.training.learner.rank_processes import OVERFLOW_CODE
from p2pdiloco_daemon.training.learner.supervision.learner import (
    Learner,
    LearnerOptions,
    StoppedError,
)


@pytest.fixture
def learner_with(tmp_path: Path) -> Iterator[Callable[..., Learner]]:
    """Returns a learner with the given options, whose process is never started."""
    spec = made_up_spec(RunSpec(name="supervised"))
    run = {"spec": spec, "fragments": fragments_of(spec), "directory": tmp_path, "node_key": "a"}
    memory_fd = open_memory_file(64 << 20)
    yield lambda **options: Learner(
        LearnerOptions(**run, compute=ComputeOptions(**options)), print, None, memory_fd
    )
    os.close(memory_fd)


@pytest.mark.parametrize(
    ("device", "expected"), [("cpu", Activity.WARMING_UP), ("cuda", Activity.WARMING_UP_GPU)]
)
def test_only_the_warm_up_of_a_gpu_may_take_minutes(
    device: str, expected: Activity, learner_with: Callable[..., Learner]
) -> None:
    learner = learner_with(device=device)
    learner._note(Alive(Activity.WARMING_UP.name))
    assert learner._watchdog.activity is expected


@pytest.mark.parametrize("wanted", [None, "4bit", "fp16"])
def test_after_an_overflow_the_next_learner_avoids_fp16_unless_the_member_insists(
    wanted: Precision | None, learner_with: Callable[..., Learner]
) -> None:
    learner = learner_with(preferences=Preferences(precision=wanted))
    child = SimpleNamespace(process=SimpleNamespace(returncode=OVERFLOW_CODE))
    reason = asyncio.run(learner._cause_of_death(child)).reason
    assert learner._start_command().avoids_fp16 == (wanted != "fp16")
    assert ("--precision auto" in reason) == (wanted == "fp16")


def test_a_learner_that_was_stopped_has_not_died(learner_with: Callable[..., Learner]) -> None:
    learner = learner_with()
    learner._stopping.set()
    with pytest.raises(StoppedError):
        asyncio.run(learner.evaluate_anchors([], wants_answers=False))
