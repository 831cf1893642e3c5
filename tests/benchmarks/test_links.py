"""The figures of the slow-link benchmarks do not flatter a run."""

from pathlib import Path

import numpy as np
import pytest

from benchmarks.harness.paced_learner import DRIFT, PacedTrainer
from benchmarks.harness.pinned import pinned
from benchmarks.links import figures
from benchmarks.links.probe import Probe
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec


def test_merges_that_stop_or_never_begin_make_a_long_interval() -> None:
    assert figures.longest_interval([20.0, 10.0], 100.0) == 80.0
    assert figures.longest_interval([], 100.0) == 100.0


def test_only_merged_versions_that_several_members_held_are_compared(tmp_path: Path) -> None:
    probes = [Probe(directory=tmp_path, name=name, step_s=1) for name in "ab"]
    for probe, digests in zip(probes, ("0123", "01x"), strict=True):
        for version, digest in enumerate(digests):
            probe.log("state", fragment=0, version=version, digest=digest)
    assert figures.agreement(probes) == {"versions_compared": 2, "versions_identical": 1}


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
