"""The model, text and held-out set that all arms share, and the curves of their losses."""

import copy
import os
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch

from benchmarks.harness.unsigned_run import made_up_spec
from benchmarks.lab import Host
from benchmarks.links.figures import Curve
from benchmarks.links.probe import Probe
from benchmarks.links.swarm import Swarm, run_swarm
from p2pdiloco.learn.evaluate import held_out_loss
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.text import TextStream, open_text
from p2pdiloco.models.presets import build_model
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.status.view import JsonObject

NUM_POINTS = 16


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

    def curve(self, times: Sequence[float], weights: Iterable[Sequence[Vector]]) -> Curve:
        """Evaluates the fragments that belong to each time, on all cores."""
        with ThreadPoolExecutor(os.cpu_count()) as threads:
            points = zip(times, threads.map(self._loss, weights), strict=True)
            return [(round(at, 1), round(loss, 4)) for at, loss in points]

    def recorded_curve(self, probe: Probe, started: float, times: Sequence[float]) -> Curve:
        """Evaluates the merged model that a member held at each time."""
        states = probe.events("state", started)

        def held(at: float) -> list[Vector]:
            digests = {s["fragment"]: s["digest"] for s in states if s["at"] <= at}
            return [np.load(probe.weights_path(digests[p]), "r") for p in sorted(digests)]

        return self.curve(times, map(held, times))

    def model_after(self, travel: Vector) -> torch.nn.Module:
        """The initial model, moved by a vector that has all fragments in a row."""
        initial = weights_of(self.learner("any"))
        parts = np.split(travel, np.cumsum([len(each) for each in initial])[:-1])
        return self._model([start + part for start, part in zip(initial, parts, strict=True)])

    def _loss(self, weights: Sequence[Vector]) -> float:
        return held_out_loss(self._model(weights), self._text, self._length)

    def _model(self, weights: Sequence[Vector]) -> torch.nn.Module:
        model = copy.deepcopy(self._initial)
        set_weights(model, self._spec, weights)
        return model


def train_together(
    workload: Workload,
    first: Host,
    hosts: Sequence[Host],
    steps_s: Sequence[float],
    seconds: float,
    directory: Path,
) -> JsonObject:
    """Trains with a p2pdiloco node on each host. The curve is that of the first host's replica."""

    async def script(swarm: Swarm) -> JsonObject:
        swarm.give_weights(hosts)
        await swarm.start(hosts, steps_s, trains=True)
        await swarm.run_until(seconds)
        return await swarm.summary()

    swarm, result = run_swarm(workload.draft, first, directory, script)
    curve = workload.recorded_curve(swarm.members[0].probe, swarm.started, _times(seconds))
    return result | {"curve": curve}


def train_alone(workload: Workload, step_s: float, seconds: float) -> JsonObject:
    """Trains one learner without pauses. Its clock is steps times `step_s`, whatever the load."""
    learner = workload.learner("alone")

    def after(num_steps: int) -> list[Vector]:
        while learner.num_steps < num_steps:
            learner.step()
        return weights_of(learner)

    steps = sorted({round(at / step_s) for at in _times(seconds)})
    return {
        "spec": workload.draft.model_dump(mode="json", include={"inner"}),
        "curve": workload.curve([n * step_s for n in steps], map(after, steps)),
    }


def weights_of(learner: InnerLoop) -> list[Vector]:
    weights = [np.empty(fragment.size, np.float32) for fragment in learner.fragments]
    for p, values in enumerate(weights):
        learner.read_fragment(p, values)
    return weights


def _times(seconds: float) -> list[float]:
    """Closer together at first, where the loss falls fastest."""
    return [seconds * (i / NUM_POINTS) ** 1.3 for i in range(NUM_POINTS + 1)]
