"""The interface of what the benchmarks of convergence train."""

from collections.abc import Sequence
from typing import Protocol

import torch

from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.spec import RunSpec

LEARNERS = ("a", "b", "c", "d")


class Workload(Protocol):
    """What is learnt. A learner's samples depend only on its name and the seed."""

    def draft(self, seed: int) -> RunSpec: ...

    def model(self, spec: RunSpec) -> torch.nn.Module: ...

    def trainer(self, model: torch.nn.Module, spec: RunSpec, names: Sequence[str]) -> LocalModel:
        """Each of its batches joins those of the named learners."""

    def score(self, model: torch.nn.Module) -> dict[str, float]:
        """The held-out "loss", and the "accuracy" of a classifier."""
