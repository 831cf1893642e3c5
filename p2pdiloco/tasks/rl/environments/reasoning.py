"""The environment `reasoning-gym:NAME`: questions from that optional package.

Each question takes a single turn. The package's version is pinned, because all nodes must derive
the same question from a seed. Some of its scorers evaluate the answer as Python, so only generators
with the default scorer, and those in `SCORERS_READ`, are allowed.
"""

import importlib.metadata
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.installation import REASONING_GYM_VERSION
from p2pdiloco.spec import RlSpec
from p2pdiloco.tasks.rl.environments import Ended, Environment, Outcome

VERSION = REASONING_GYM_VERSION
_REQUIREMENT = f"reasoning-gym=={VERSION}"

UNREPEATABLE = frozenset({"isomorphic_strings", "list_functions", "ransom_note"})
"""These generators iterate over sets of strings, so their questions differ between processes."""

SCORERS_READ = frozenset({"chain_sum", "products"})
"""Generators whose own scorer is known to be safe: it compares numbers with `decimal`."""

type Entry = Mapping[str, object]


class _Dataset(Protocol):
    """The part of a reasoning-gym dataset that we use."""

    def __getitem__(self, index: int) -> Entry: ...

    def score_answer(self, answer: str, entry: Entry) -> float: ...


@dataclass(frozen=True, slots=True)
class _Scored:
    """One question, which its generator scores."""

    prompt: str
    dataset: _Dataset
    entry: Entry

    def act(self, answer: str) -> Outcome:
        """Scores the answer within [0, 1]. A score that is not finite counts as 0."""
        score = float(self.dataset.score_answer(answer.strip(), self.entry))
        return Ended(min(1.0, max(0.0, score)) if math.isfinite(score) else 0.0)


class ReasoningGym:
    """Wraps one generator of the package."""

    def __init__(self, name: str, settings: Mapping[str, object] | None = None) -> None:
        try:
            import reasoning_gym

            found = importlib.metadata.version("reasoning-gym")
        except ImportError as error:
            raise UserError(
                "the task needs the package reasoning-gym; install it with"
                f" {install_command(_REQUIREMENT)}"
            ) from error
        if found != VERSION:
            raise UserError(
                f"the task needs reasoning-gym {VERSION}, because the same tasks must be asked on"
                f" all nodes, got {found}; install it with {install_command(_REQUIREMENT)}"
            )
        self._create: Callable[..., _Dataset] = reasoning_gym.create_dataset
        self._name = name
        self._settings = dict(settings or {})
        try:
            dataset = self._dataset(0)
        except (ValueError, TypeError, AssertionError) as error:
            raise UserError(f"reasoning-gym cannot generate {name!r} tasks: {error}") from error
        if name in UNREPEATABLE:
            raise UserError(
                f"{name!r} does not make the same questions from a seed in every process, but all"
                " nodes need the same questions; choose another generator"
            )
        plain = reasoning_gym.factory.ProceduralDataset.score_answer
        if type(dataset).score_answer is not plain and name not in SCORERS_READ:
            raise UserError(
                f"{name!r} does more with an answer than compare it, which is unsafe for answers"
                " from other members; choose another generator"
            )

    def begin(self, seed: int) -> Environment:
        dataset = self._dataset(seed)
        entry = dataset[0]
        return _Scored(f"{entry['question']}\n", dataset, entry)

    def _dataset(self, seed: int) -> _Dataset:
        return self._create(self._name, size=1, seed=seed, **self._settings)


def create(setting: str, rl: RlSpec) -> ReasoningGym:
    return ReasoningGym(setting)
