"""The learners of the slow-link benchmarks."""

import numpy as np
import pytest

from benchmarks.harness.paced_learner import DRIFT, PacedTrainer
from p2pdiloco.optim.fragments import plan_fragments


def test_a_paced_trainer_keeps_its_share_of_the_steps_that_were_never_read() -> None:
    trainer = PacedTrainer(plan_fragments({"weight": (100, 100)}, 1, []), step_s=0.0)
    for _ in range(16):
        trainer.step()
    values = np.zeros(10_000, np.float32)
    trainer.rebase_fragment(0, values, 0.5, steps=8, tokens=8)
    trainer.read_fragment(0, values)
    assert values.std() == pytest.approx(2 * DRIFT, rel=0.1)
