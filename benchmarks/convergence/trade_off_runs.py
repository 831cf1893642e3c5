"""One run of `benchmarks.convergence.trade_off`: a virtual swarm that trains for a fixed time."""

import asyncio
import copy
import random
import statistics
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

from benchmarks.convergence.text_workload import DENSE, LENGTH, TextWorkload
from benchmarks.convergence.workloads import LEARNERS
from benchmarks.convergence.worth_cells import TOKENS_S
from benchmarks.convergence.worth_runs import with_settings
from benchmarks.harness import virtual_swarm
from benchmarks.harness.convergence.whole_run import SCRATCH, install
from benchmarks.harness.round_starts import RoundStarts
from benchmarks.harness.unsigned_run import with_layout_of
from benchmarks.harness.virtual_network import VirtualExchange, VirtualNetwork
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.http.peer_api import Contribution, MixVector
from p2pdiloco_bootstrap.libp2p.transport.serving import GrowingBody
from p2pdiloco_daemon.network.client import STREAM_IDLE_TIMEOUT_S, Chunk, Unreachable
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of

WORKLOAD = TextWorkload(DENSE)
POLL_S = 0.1
"""A fifth of the shortest round, so that every round's start is seen."""
SETTLED_SHARE = 0.25
"""Disagreement counts from this share of the time on. The first rounds send whole vectors, and are
several times as long as the others."""
END_MARGIN = 1.1
"""The run's end, by which its rates are scaled, lies this far beyond what the time allows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Conditions:
    """The time, the links and the faults, which all arms of a comparison share."""

    seconds: int
    uplink_mbit_s: float
    failing_share: float = 0.0
    """The probability that a transfer of a vector, a contribution or a merge is lost."""


class FailingExchange(VirtualExchange):
    """Loses a share of the payloads after they have crossed the link. Messages all arrive."""

    def __init__(self, me: str, network: VirtualNetwork, failing_share: float) -> None:
        super().__init__(me, network)
        self._failing_share = failing_share
        self._rng = random.Random(f"failures of {me}")

    async def fetch_chunk(self, donor: str, chunk: Chunk) -> None:
        if self._fails():
            await self._network.request(self.me, donor)
            await self._network.respond(self.me, donor, self._network.weight_of(chunk.place))
            raise Unreachable(f"{donor}: connection reset")
        await super().fetch_chunk(donor, chunk)

    async def stream(
        self, peer: str, path: str, body: GrowingBody, idle_timeout_s: float = STREAM_IDLE_TIMEOUT_S
    ) -> None:
        """Leaves `body` empty if the stream is lost, so that the members below us lose it too."""
        if self._fails():
            await super().stream(peer, path, GrowingBody(body.num_bytes), idle_timeout_s)
            raise Unreachable(f"{peer}: connection reset")
        await super().stream(peer, path, body, idle_timeout_s)

    async def _pulled[Payload: (Contribution, MixVector)](
        self, peer: str, found: Payload | None, max_bytes: int
    ) -> Payload:
        payload = await super()._pulled(peer, found, max_bytes)
        if self._fails():
            raise Unreachable(f"{peer}: connection reset")
        return payload

    def _fails(self) -> bool:
        return self._rng.random() < self._failing_share


def spec_of(settings: Mapping[str, Any], conditions: Conditions, seed: int) -> RunSpec:
    """Returns a new run with these settings. Its rates are constant, as the clock decays them."""
    tokens = END_MARGIN * len(LEARNERS) * TOKENS_S * conditions.seconds
    draft = WORKLOAD.draft(seed).model_dump(exclude_unset=True)
    shared = {"end.tokens": round(tokens), "inner.schedule": "constant"}
    return with_settings(draft, {**shared, **settings})


def train(spec: RunSpec, conditions: Conditions) -> dict[str, Any]:
    """Trains for the time of the conditions, and returns the figures of the run."""
    model = WORKLOAD.model(spec)
    spec = with_layout_of(model, spec)
    trainers = [WORKLOAD.trainer(copy.deepcopy(model), spec, [name]) for name in LEARNERS]
    step_s = spec.inner.batch_size * LENGTH / TOKENS_S
    members = [
        Member(name, trainer, step_s, uplink_mbit_s=conditions.uplink_mbit_s)
        for name, trainer in zip(LEARNERS, trainers, strict=True)
    ]
    exchange = partial(FailingExchange, failing_share=conditions.failing_share)
    starts = RoundStarts()
    with (
        tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir=SCRATCH) as directory,
        patch.object(virtual_swarm, "VirtualExchange", exchange),
    ):
        swarm = VirtualSwarm(Path(directory), spec, weights_of(trainers[0]), spec.seed)

        async def scenario() -> list[Vector]:
            now = asyncio.get_running_loop().time
            swarm.start(*members)
            while now() < conditions.seconds:
                _decay(trainers, spec, decay_at(now(), conditions.seconds))
                await swarm.train(POLL_S)
                if now() >= SETTLED_SHARE * conditions.seconds:
                    starts.look_at(swarm)
            return [np.concatenate(swarm.anchors(name)) for name in LEARNERS]

        held = swarm.play(scenario)
    trained_s = statistics.fmean(trainer.num_steps for trainer in trainers) * step_s
    return {
        "utilization": round(trained_s / conditions.seconds, 4),
        "disagreement": round(starts.mean_distance, 4),
        "loss": round(statistics.fmean(_loss_of(vector, trainers[0]) for vector in held), 4),
        "rounds": max(starts.distances),
    }


def _decay(trainers: Sequence[InnerLoop], spec: RunSpec, factor: float) -> None:
    for trainer in trainers:
        trainer.set_peaks(factor * spec.inner.learning_rate, factor * spec.inner.muon_learning_rate)


def _loss_of(vector: Vector, trainer: InnerLoop) -> float:
    install(trainer, [vector])
    return WORKLOAD.score(trainer.model)["loss"]
