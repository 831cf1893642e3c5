"""The learners and drafts of the slow-link benchmarks."""

import numpy as np
import pytest

from benchmarks.harness.paced_learner import DRIFT, PacedTrainer
from benchmarks.harness.pinned import pinned
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec


def test_a_paced_trainer_keeps_its_share_of_the_steps_that_were_never_read() -> None:
    trainer = PacedTrainer(plan_fragments({"weight": (100, 100)}, 1, []), step_s=0.0)
    for _ in range(16):
        trainer.step()
    values = np.zeros(10_000, np.float32)
    trainer.rebase_fragment(0, values, 0.5, steps=8, tokens=8)
    trainer.read_fragment(0, values)
    assert values.std() == pytest.approx(2 * DRIFT, rel=0.1)


def test_a_pinned_draft_does_not_get_the_defaults_of_new_runs() -> None:
    draft = RunSpec(name="old")
    assert with_defaults(pinned(draft)).model_dump() == draft.model_dump()
