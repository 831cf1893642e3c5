"""The virtual clock charges a real model what its updates are measured to cost."""

from typing import cast

import pytest

from benchmarks.finetuning.update_cost import charging, measured_cost
from benchmarks.harness.convergence.adapter_cell import AdapterCell
from benchmarks.harness.virtual_learner import Trainer
from p2pdiloco.planning.scaling import UpdateCost
from p2pdiloco.spec import InnerSpec, RunSpec


class TimedTrainer:
    """An update takes 2 s, and half a second for each step."""

    now_s, _steps = 0.0, 1

    def steer(self, rate_factor: float, batch_factor: int) -> None:
        self._steps = batch_factor

    def step(self) -> None:
        self.now_s += 2 + self._steps / 2


def test_the_fixed_cost_is_told_from_that_of_the_examples() -> None:
    trainer = TimedTrainer()
    assert measured_cost(cast(Trainer, trainer), lambda: trainer.now_s) == UpdateCost(2, 0.5)


def test_a_cell_is_charged_both() -> None:
    spec = RunSpec(name="a", inner=InnerSpec(batch_divisor=4))
    cell = charging(AdapterCell(steps=10), spec, UpdateCost(3, 0.5))
    assert cell.run_s == pytest.approx(10 * (3 + 4 * 0.5))
