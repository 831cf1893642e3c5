"""A trainer that needs no torch, and a small robust run of such trainers."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.harness.faulty_member import Fault
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.compress.norms import norm_of_parts
from p2pdiloco.optim.fragments import Fragment, fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.blocks import Span
from p2pdiloco.recipes.current import SCALED_ROUNDS, SCRIPT_ROUNDS, Recipe
from p2pdiloco.spec import (
    GenesisSpec,
    InnerSpec,
    Manifest,
    ModelSpec,
    OuterSpec,
    RunSpec,
    SyncSpec,
    TensorLayout,
)

SIZE = 16_384
TARGET: Vector = np.random.default_rng(0).standard_normal((2, SIZE), np.float32) / np.float32(10)
TOKENS_PER_STEP = 100


def _table(recipe: Recipe, name: str) -> dict[str, Any]:
    """Returns the recipe's keys of one table, except the period, which a swarm sets itself."""
    keys = {key: value for key, value in recipe.items() if key != "sync.inner_steps"}
    prefix = f"{name}."
    return {key.removeprefix(prefix): keys[key] for key in keys if key.startswith(prefix)}


SPARSE_OUTER = _table(SCRIPT_ROUNDS, "outer")
NEW_RUN = _table(SCRIPT_ROUNDS, "sync")
"""The [sync] of a run that does not scale its settings."""
SCALED_RUN: dict[str, Any] = {
    "sync": _table(SCALED_ROUNDS, "sync"),
    "outer": OuterSpec(**_table(SCALED_ROUNDS, "outer")),
    "inner": InnerSpec(**_table(SCALED_ROUNDS, "inner")),
}
"""The arguments of `drifting_swarm` for a new run."""


class Step(NamedTuple):
    loss: float
    tokens: int
    blocks: tuple[Span, ...] = ()
    gradient_norm: float = 0.0


class DriftingTrainer:
    """Each step goes the share `pull` of the way to `target`, with noise of its own."""

    target: Vector | float = TARGET.reshape(-1)
    pull, noise = 0.01, 0.001
    gradient_norm = 1.0
    """The norm that it reports, which has no effect on its steps."""

    def __init__(self, fragments: tuple[Fragment, ...], name: str) -> None:
        self.fragments, self.num_steps = fragments, 0
        self.steps, self.tokens = [0] * len(fragments), [0] * len(fragments)
        self.steerings = [(1.0, 1)]
        """The factors on rate and batch, for each step."""
        self.progress = 0
        """The step of the run's schedule that it was last told."""
        ends = np.cumsum([fragment.size for fragment in fragments])
        self.values = np.zeros(ends[-1], np.float32)
        self._parts = np.split(self.values, ends[:-1])
        self._rng = np.random.default_rng(list(name.encode()))

    def step(self) -> Step:
        rate, steps = self.steerings[-1]
        self.move(rate, steps)
        self.num_steps += steps
        self.steps = [num + steps for num in self.steps]
        self.tokens = [num + steps * TOKENS_PER_STEP for num in self.tokens]
        return Step(1.0, steps * TOKENS_PER_STEP, gradient_norm=self.gradient_norm)

    def move(self, rate: float, steps: int) -> None:
        self.values += rate * steps**0.5 * self.pull * (self.target - self.values)
        self.values += rate * self.noise * self._rng.standard_normal(len(self.values), np.float32)

    def steer(self, rate_factor: float, batch_factor: int) -> None:
        self.steerings.append((rate_factor, batch_factor))

    def deal(self, spans: Sequence[Span]) -> None:
        pass

    def follow(self, step: int) -> None:
        self.progress = step

    def read_fragment(self, p: int, out: Vector) -> None:
        out[:] = self._parts[p]

    def add_to_fragment(self, p: int, values: Vector) -> None:
        self._parts[p] += values

    def rebase_fragment(self, p: int, base: Vector, share: float, steps: int, tokens: int) -> None:
        self._parts[p][:] = base + share * self._parts[p]
        self.steps[p], self.tokens[p] = steps, tokens


def drifting_swarm(
    directory: Path,
    sync: dict[str, Any] = NEW_RUN,
    seed: int = 0,
    epoch_tokens: int | None = None,
    **tables: Any,
) -> VirtualSwarm:
    settings = SyncSpec(**{"inner_steps": 4, "num_fragments": 2, **sync})
    num = settings.num_fragments
    tensors = tuple(TensorLayout(name=f"layer.{i}", shape=(SIZE,)) for i in range(len(TARGET)))
    genesis = GenesisSpec(
        num_parameters=TARGET.size,
        tensors=tensors,
        state_digests=("0" * 64,) * num,
        epoch_tokens=epoch_tokens,
        manifest=Manifest(task="text"),
    )
    tables = {"outer": OuterSpec(**SPARSE_OUTER), **tables}
    draft = RunSpec(name="drift", model=ModelSpec(preset="tiny"), sync=settings, **tables)
    anchors = np.zeros_like(TARGET).reshape(num, -1)
    return VirtualSwarm(directory, draft.with_genesis(genesis), list(anchors), seed)


def member(
    swarm: VirtualSwarm, name: str, fault: Fault | None = None, step_s: float = 0.5
) -> Member:
    trainer = DriftingTrainer(fragments_of(swarm.spec), name)
    return Member(name, trainer, step_s, fault.inject) if fault else Member(name, trainer, step_s)


def distance(swarm: VirtualSwarm, name: str) -> float:
    """Returns the distance from the member's anchors to `TARGET`; 1 at the start."""
    values = np.concatenate(swarm.anchors(name))
    return norm_of_parts([values - TARGET.reshape(-1)]) / norm_of_parts(TARGET)
