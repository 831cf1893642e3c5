"""One run of the small-links study: real learners, codec, merge and outer step, but no network.

Time counts steps of the fastest learner. A fragment is merged every H/P steps from what each
learner had at its last step boundary. The merge arrives `delay` steps later, and a learner takes it
at its next boundary. The merged model is evaluated as it has arrived.
"""

import copy
import functools
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pydoc_data.topics import topics
from typing import Literal
from unittest import mock

import numpy as np
import torch

from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.compress.error_feedback import candidate_of, error_after
from p2pdiloco.learn import muon
from p2pdiloco.learn.evaluate import held_out_loss
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.text import ByteTokenizer, Text, TextStream, open_text, split_text
from p2pdiloco.models.presets import build_model, embedding_names, parameter_shapes
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.merge import Vector, merge, token_weight
from p2pdiloco.optim.merge_payload import merge_density, merge_payload
from p2pdiloco.optim.outer import nesterov_step
from p2pdiloco.pacing.adaptive import Payloads
from p2pdiloco.registry import CodecName, MergeRuleName
from p2pdiloco.spec import DataSpec, InnerSpec, ModelSpec

NUM_FRAGMENTS = 6
SLOW_FACTOR = 2
"""A learner whose step takes longer than this keeps all that it learns in flight."""

MODELS = {
    "0.18M": ModelSpec(
        config={
            "model_type": "llama",
            "vocab_size": 256,
            "hidden_size": 64,
            "num_hidden_layers": 3,
            "num_attention_heads": 2,
            "intermediate_size": 192,
            "tie_word_embeddings": True,
        }
    ),
    "1M": ModelSpec(preset="tiny"),
    "10M": ModelSpec(preset="small"),
}


@dataclass(frozen=True, slots=True)
class Setting:
    """All that decides a run. The defaults are close to those of a new run."""

    model: str = "0.18M"
    batch_size: int = 4
    length: int = 64
    steps: int = 240
    seed: int = 0
    step_times: tuple[int, ...] = (1, 1, 1, 1)
    """One for each learner. A single learner trains alone, without merges."""
    adam_lr: float = 3e-3
    beta1: float = 0.9
    beta2: float = 0.95
    muon_lr: float = 0.02
    """0 leaves all tensors to AdamW."""
    muon_momentum: float = muon.MOMENTUM
    period: int = 6
    delay: int = 2
    keep: float = 0.75
    wire: CodecName = "sparse"
    rule: MergeRuleName = "senders"
    outer_lr: float = 0.7
    outer_momentum: float = 0.0
    density: float = 1 / 32
    embedding_density: float | None = None
    """None: the product's, from the size of the embedding."""
    error_decay: float = 0.97
    lookahead: float = 0.5
    widening: float | None = None
    """A merge's density over that of its contributions. None: the product's."""
    merge_density: float | None = None
    """None: the product's, from the number of contributions."""
    cut_by: Literal["sum", "mean"] = "sum"
    put_back: bool = True
    """Whether what the merge has cut returns to the error buffers."""
    num_groups: int = 1
    """With more than one, each group is merged and cut first."""
    fine_tunes: bool = False
    """Whether the model first learns the Bible alone, and then Python's reference manual."""


@dataclass(frozen=True, slots=True)
class Outcome:
    loss: float
    """Held-out nats per byte after the last step."""
    contribution_bytes: float
    merge_bytes: float | None
    """Both per parameter. Some stored runs lack the second."""
    cpu_s: float
    """Of the training, without set-up and evaluation."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    values: Vector
    steps: int
    tokens: int


@dataclass(frozen=True, slots=True)
class Contribution:
    """A decoded outer gradient, of a learner or of a group."""

    values: Vector
    weight: float


class Learner:
    """An inner loop with its error buffers and its snapshots in flight."""

    def __init__(self, loop: InnerLoop, step_time: int, keep: float) -> None:
        self.loop, self.step_time = loop, step_time
        self.keep = 1.0 if step_time > SLOW_FACTOR else keep
        self.errors = [np.zeros(fragment.size, np.float32) for fragment in loop.fragments]
        self.snapshots: dict[int, Snapshot] = {}

    def take_snapshot(self, p: int) -> Snapshot:
        if p in self.snapshots:
            raise ValueError("the period must be at least the delay plus the longest step")
        self.snapshots[p] = Snapshot(_read(self.loop, p), self.loop.steps[p], self.loop.tokens[p])
        return self.snapshots[p]

    def receive(self, p: int, anchor: Vector) -> None:
        """Goes on from merged + keep * (now - snapshot)."""
        snapshot = self.snapshots.pop(p)
        steps = round(self.keep * (self.loop.steps[p] - snapshot.steps))
        tokens = round(self.keep * (self.loop.tokens[p] - snapshot.tokens))
        base = anchor - np.float32(self.keep) * snapshot.values
        self.loop.rebase_fragment(p, base, self.keep, steps, tokens)


class Run:
    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        self.learners = _make_learners(setting)
        self.fragments = self.learners[0].loop.fragments
        self.anchors = [_read(self.learners[0].loop, p) for p in range(NUM_FRAGMENTS)]
        self.momenta = [np.zeros_like(anchor) for anchor in self.anchors]
        self.in_flight: dict[int, tuple[int, Vector]] = {}
        """Fragment -> the time of arrival and the merge."""
        self.contribution_sizes: dict[int, list[int]] = {p: [] for p in range(NUM_FRAGMENTS)}
        self.merge_sizes: dict[int, list[int]] = {p: [] for p in range(NUM_FRAGMENTS)}

    def carry_out(self) -> Outcome:
        begun = time.process_time()
        for now in range(1, self.setting.steps + 1):
            self._apply_arrived(now)
            self._step(now)
            for p in self._due(now):
                self.in_flight[p] = now + self.setting.delay, self._round(p)
        cpu_s = round(time.process_time() - begun, 1)
        sizes = self._per_parameter(self.contribution_sizes), self._per_parameter(self.merge_sizes)
        return Outcome(round(self._evaluate(), 4), *sizes, cpu_s)

    def _due(self, now: int) -> list[int]:
        before, after = (at * NUM_FRAGMENTS // self.setting.period for at in (now - 1, now))
        return [n % NUM_FRAGMENTS for n in range(before, after)] if len(self.learners) > 1 else []

    def _step(self, now: int) -> None:
        for learner in self.learners:
            if now % learner.step_time == 0:
                learner.loop.follow(now - learner.step_time)
                learner.loop.step()
                for p in learner.snapshots.keys() - self.in_flight.keys():
                    ahead = np.float32(self.setting.lookahead) * learner.errors[p]
                    learner.receive(p, self.anchors[p] - ahead)

    def _apply_arrived(self, now: int) -> None:
        outer = self.setting.outer_lr, self.setting.outer_momentum
        for p in [p for p, (arrival, _) in self.in_flight.items() if arrival <= now]:
            _, merged = self.in_flight.pop(p)
            state = nesterov_step(self.anchors[p], self.momenta[p], merged, *outer)
            self.anchors[p], self.momenta[p] = state

    def _round(self, p: int) -> Vector:
        present = [each for each in self.learners if each.take_snapshot(p).steps]
        offers = [self._offer(p, learner) for learner in present]
        parts = [part for _, part in offers]
        if (num_groups := self.setting.num_groups) > 1:
            groups = [parts[first::num_groups] for first in range(num_groups)]
            parts = [self._aggregate(p, group) for group in groups]
        payload = self._merge(p, parts, len(present))
        self.merge_sizes[p].append(len(payload))
        merged = self._decode(p, payload)
        if self.setting.wire == "sparse":
            for learner, (candidate, sent) in zip(present, offers, strict=True):
                taken = merged if self.setting.put_back else sent.values
                learner.errors[p] = error_after(candidate, sent.values, taken)
        return merged

    def _offer(self, p: int, learner: Learner) -> tuple[Vector, Contribution]:
        """What the learner would like to send, and what the codec makes of it."""
        snapshot = learner.snapshots[p]
        delta = self.anchors[p] - snapshot.values
        candidate = candidate_of(
            learner.errors[p], delta, self.setting.error_decay - self.setting.lookahead
        )
        payload = encode(candidate, self.setting.wire, self._density(p))
        self.contribution_sizes[p].append(len(payload))
        weight = token_weight(snapshot.tokens, snapshot.steps)
        return candidate, Contribution(self._decode(p, payload), weight)

    def _aggregate(self, p: int, group: Sequence[Contribution]) -> Contribution:
        values = self._decode(p, self._merge(p, group, len(group)))
        return Contribution(values, sum(part.weight for part in group))

    def _merge(self, p: int, parts: Sequence[Contribution], num_learners: int) -> bytes:
        setting, fragment = self.setting, self.fragments[p]
        deltas, weights = [part.values for part in parts], [part.weight for part in parts]
        density = setting.merge_density or merge_density(self._density(p), num_learners)
        if setting.widening:
            density = min(0.5, setting.widening * self._density(p))
        if setting.cut_by == "mean":
            return encode(merge(deltas, weights, fragment, setting.rule), setting.wire, density)
        return merge_payload(deltas, weights, fragment, setting.rule, setting.wire, density)

    def _density(self, p: int) -> float:
        if p == 0 and self.setting.embedding_density:
            return self.setting.embedding_density
        sizes, density = [fragment.size for fragment in self.fragments], self.setting.density
        payloads = Payloads(num_values=sum(sizes), density=density, num_embedding_values=sizes[0])
        return payloads.density_of(p, density) or density

    def _decode(self, p: int, payload: bytes) -> Vector:
        return decode(payload, self.fragments[p].size, self.setting.wire)

    def _per_parameter(self, sizes: dict[int, list[int]]) -> float:
        num_bytes = sum(sum(each) / len(each) for each in sizes.values() if each)
        return round(num_bytes / sum(fragment.size for fragment in self.fragments), 4)

    def _evaluate(self) -> float:
        loop = self.learners[0].loop
        if len(self.learners) > 1:
            for p, anchor in enumerate(self.anchors):
                loop.overwrite_fragment(p, anchor)
        windows = 8 if self.setting.model == "0.18M" else 4
        return held_out_loss(
            loop.model, _text(self.setting.fine_tunes), self.setting.length, windows
        )


@functools.cache
def _text(is_manual: bool) -> Text:
    if is_manual:
        return split_text(" ".join(" ".join(topics.values()).split()).encode(), ByteTokenizer())
    return open_text(DataSpec())


@functools.cache
def _pretrained(model: str, seed: int, length: int) -> torch.nn.Module:
    run = Run(Setting(model, length=length, steps=600, seed=seed, step_times=(1,)))
    run.carry_out()
    trained: torch.nn.Module = run.learners[0].loop.model
    return trained


def _read(loop: InnerLoop, p: int) -> Vector:
    values = np.empty(loop.fragments[p].size, np.float32)
    loop.read_fragment(p, values)
    return values


def _make_learners(setting: Setting) -> list[Learner]:
    if setting.fine_tunes:
        model = _pretrained(setting.model, setting.seed, setting.length)
    else:
        model = build_model(MODELS[setting.model], setting.seed, setting.length)
    plan = plan_fragments(parameter_shapes(model), NUM_FRAGMENTS, embedding_names(model))
    spec = InnerSpec(
        optimizer="muon" if setting.muon_lr else "adamw",
        muon_learning_rate=setting.muon_lr or InnerSpec().muon_learning_rate,
        learning_rate=setting.adam_lr,
        betas=(setting.beta1, setting.beta2),
        batch_size=setting.batch_size,
    )
    learners = []
    for m, step_time in enumerate(setting.step_times):
        stream = TextStream(_text(setting.fine_tunes), setting.length, setting.seed, f"learner {m}")
        with mock.patch.object(muon, "MOMENTUM", setting.muon_momentum):
            loop = InnerLoop(copy.deepcopy(model), stream, spec, plan)
        learners.append(Learner(loop, step_time, setting.keep))
    return learners
