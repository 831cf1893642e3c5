"""The race on scarce links is judged against the harder opponent, at an equal pace."""

from pathlib import Path

import numpy as np
import pytest
import torch

from benchmarks.links import figures, probe
from benchmarks.links.peers import paced_step
from benchmarks.links.probe import Probe
from benchmarks.links.scarce import BATCH_SIZE, HIVEMIND, JOB, TORCHFT
from benchmarks.links.scarce_report import better_opponent
from benchmarks.links.training import Workload, weights_of
from p2pdiloco.learn.local_model import StepResult
from p2pdiloco_daemon.status.view import JsonObject

TORCHFT_RUN = {"library": "torchft", "loss": 1.28, "seconds": 300.0}


def race(loss: float, seconds: float) -> dict[str, JsonObject]:
    hivemind = {"library": "hivemind", "loss": loss, "seconds": seconds}
    return {"torchft": TORCHFT_RUN, "hivemind": hivemind}


def test_an_opponent_is_not_better_for_a_loss_that_it_bought_with_time() -> None:
    assert better_opponent(race(1.27, 600.0)) is TORCHFT_RUN
    assert better_opponent(race(1.27, 310.0)) is not TORCHFT_RUN
    assert better_opponent({"torchft": TORCHFT_RUN}) is None


def test_the_opponents_train_on_all_of_the_tokens() -> None:
    assert TORCHFT.keys() == HIVEMIND.keys()
    for schedule in HIVEMIND.values():
        assert JOB.tokens % (schedule.inner_steps * BATCH_SIZE * JOB.example_tokens) == 0


def test_a_larger_batch_takes_longer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe, "sleep_until", lambda moment: None)
    member = Probe(directory=tmp_path, name="a", step_s=0.25)
    member.paced(lambda: StepResult(loss=1.0, tokens=2048, steps=4))
    assert figures.pace([member], seconds=1.0)["utilization"] == 1.0


def test_the_scored_model_is_the_one_that_the_peer_trained(tmp_path: Path) -> None:
    threads, workload = torch.get_num_threads(), Workload(JOB.workload.draft(seed=0))
    torch.set_num_threads(threads)
    learner = workload.learner("a")
    initial = np.concatenate(weights_of(learner))
    paced_step(learner, Probe(directory=tmp_path, name="a", step_s=0.0), last_step=1)
    scored = workload.model_after(np.concatenate(weights_of(learner)) - initial)
    torch.testing.assert_close(scored.state_dict(), learner.model.state_dict(), rtol=0, atol=1e-7)
