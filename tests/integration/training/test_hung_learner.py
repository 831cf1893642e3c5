"""Wherever a real learner hangs, its stack is logged and its successor trains."""

import asyncio
import os
import sys
from functools import partial
from pathlib import Path

import learner_stage
import pytest
from costly_cases import exhaustive

from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.spec import DataSpec, InnerSpec, RunSpec
from p2pdiloco_daemon.system.processes import watchdog
from p2pdiloco_daemon.system.processes.forkserver import ForkedProcess
from p2pdiloco_daemon.system.processes.watchdog import Usage, Watchdog
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.messages import Alive, Ready
from p2pdiloco_daemon.training.learner.supervision.learner import Died, Learner

pytestmark = pytest.mark.loopback

SPEC = made_up_spec(RunSpec(name="hanging", data=DataSpec(sequence_length=32)))
LEARNER = "p2pdiloco_daemon.training.learner.child"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("order", "words"),
    [
        ("torch.autograd backward stopped", "taking its first step"),
        exhaustive(f"{LEARNER}.fragment_server:FragmentServer _send_snapshot holding_the_gil", ""),
        exhaustive(f"{LEARNER}.task_evaluator responses_of spinning", "evaluating"),
        exhaustive("torch.nn.functional linear spinning", "warming up"),
        exhaustive("torch seed deadlocked", "loading"),
        exhaustive("torch.autograd backward rank", "taking its first step"),
    ],
)
def test_a_hung_learner_is_restarted(
    order: str,
    words: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def charge(dog: Watchdog, before: Usage, usage: Usage) -> None:
        """Lets time fly during the hang."""
        for _ in range(1 if (tmp_path / "hang").exists() or "hangs" in caplog.text else 1000):
            real_charge(dog, before, usage)

    async def main() -> None:
        inner = InnerSpec(batch_divisor=4 if words == "warming up" else 1)
        spec = SPEC.model_copy(update={"inner": inner})
        async with learner_stage.open_stage(tmp_path, spec) as stage:
            stage.install_all(version=0)
            stage.learner.snapshot(0, 0)
            if words == "evaluating":
                with pytest.raises(P2PDilocoError, match="the learner died"):
                    await stage.learner.evaluate_anchors(stage.values, wants_answers=True)
            died = await stage.next(Died)
            assert "hung" in died.reason and words in died.reason
            assert stage.learner.is_failing == (words in ("loading", "warming up"))
            await stage.next(Ready, stage.events.index(died))
            stage.install_all(version=0)
            await stage.steps(2)
            # The cause of any hang may be a lock that the forkserver would pass on again.
            assert not isinstance(stage.learner._child.process, ForkedProcess)

    (tmp_path / "hang").write_text(order)
    real_charge, more_devices = Watchdog._charge, ("cpu",) * order.endswith("rank")
    options = partial(ComputeOptions, more_devices=more_devices)
    monkeypatch.setattr(learner_stage, "ComputeOptions", options)
    monkeypatch.setattr(Watchdog, "_charge", charge)
    monkeypatch.setattr(watchdog, "POLL_S", 0.1)
    monkeypatch.setattr(Learner, "module", "hanging_learner")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    asyncio.run(main())
    assert "in hang_here" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more_devices", "activity"), [((), "TRAINING"), exhaustive(("cpu",), "TRAINING_UNOBSERVED")]
)
def test_a_slow_learner_sends_heartbeats_within_its_steps(
    more_devices: tuple[str, ...], activity: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with learner_stage.open_stage(tmp_path, SPEC) as stage:
            stage.install_all(version=0)
            await stage.steps(3)
            assert stage.events.count(Alive(activity)) > 1

    options = partial(ComputeOptions, more_devices=more_devices)
    monkeypatch.setattr(learner_stage, "ComputeOptions", options)
    monkeypatch.setattr(Learner, "module", "beating_learner")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    asyncio.run(main())
