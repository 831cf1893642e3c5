"""The model and text that the opponents of `benchmarks.links.scarce` train."""

import copy
from collections.abc import Sequence

import numpy as np
import torch

from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.text import TextStream, open_text
from p2pdiloco.models.presets import build_model
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec


class Workload:
    """A draft's text and initial weights."""

    def __init__(self, draft: RunSpec) -> None:
        torch.set_num_threads(1)
        self.draft = draft
        self._spec = made_up_spec(draft)
        self._text = open_text(draft.data)
        self._length = draft.data.sequence_length
        self._initial = build_model(draft.model, draft.seed, self._length)

    def learner(self, name: str) -> InnerLoop:
        stream = TextStream(self._text, self._length, self.draft.seed, name)
        model = copy.deepcopy(self._initial)
        return InnerLoop(model, stream, self.draft.inner, fragments_of(self._spec))

    def model_after(self, travel: Vector) -> torch.nn.Module:
        """The initial model, moved by a vector that has all fragments in a row."""
        initial = weights_of(self.learner("any"))
        parts = np.split(travel, np.cumsum([len(each) for each in initial])[:-1])
        return self._model([start + part for start, part in zip(initial, parts, strict=True)])

    def _model(self, weights: Sequence[Vector]) -> torch.nn.Module:
        model = copy.deepcopy(self._initial)
        set_weights(model, self._spec, weights)
        return model


def weights_of(learner: InnerLoop) -> list[Vector]:
    weights = [np.empty(fragment.size, np.float32) for fragment in learner.fragments]
    for p, values in enumerate(weights):
        learner.read_fragment(p, values)
    return weights
