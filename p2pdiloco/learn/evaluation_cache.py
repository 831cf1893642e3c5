"""Remembers how models did on held-out examples, so that each is evaluated once per model.

A sample of size n always consists of the first n held-out examples. A smaller sample of a known
model therefore costs nothing, and a larger one only its further examples. Those are evaluated in
pieces, after each of which `on_progress` can count and save the results.

    with cache.of_model(digest):
        losses = cache.complete(sample, evaluate)  # Only the block's first call uses the cache.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from pydantic import TypeAdapter

MODELS_MAX = 16
"""The most models whose results are kept. That covers the base and all evaluations of a short run,
in which repeating one would cost the largest share of the time."""
PIECES_MAX = 32
"""A sample has at most this many pieces, because examples share passes only within a piece."""


class EvaluationCache:
    """A few models' results on each example, such as its loss, by the digests of their weights."""

    def __init__(self) -> None:
        self.was_reused = False
        """Whether the last `of_model` block has skipped any example."""
        self.by_digest: dict[str, list[Any]] = {}
        """Each model's results, in the order of the examples. They can be written as JSON."""
        self.on_progress: Callable[[int, int, bool], object] = lambda *_: None
        """A callback for the number of known results, the size of the sample, and whether some
        results are new."""
        self._digest = ""
        self._piece_size_min = 1

    def restore(self, by_digest: Mapping[str, list[Any]]) -> None:
        """Adds the `by_digest` of an earlier cache, as it was read from JSON."""
        for digest, results in by_digest.items():
            self._keep(digest, results)

    @contextmanager
    def of_model(self, digest: str, piece_size_min: int = 1) -> Iterator[None]:
        """Names the model that the block evaluates. With an empty digest, nothing is remembered."""
        self._digest = digest
        self._piece_size_min = piece_size_min
        self.was_reused = False
        try:
            yield
        finally:
            self._digest = ""

    def complete[E, Result](
        self,
        sample: Sequence[E],
        evaluate: Callable[[list[E]], list[Result]],
        kind: type[Result] | None = None,
    ) -> list[Result]:
        """Returns the result of each example, and calls `evaluate` only on the unknown ones.

        `kind` is the type of a result, to which restored ones are converted.
        """
        digest = self._digest
        if not digest:
            return evaluate(list(sample))
        self._digest = ""  # A task that evaluates twice may be comparing with another model.
        known: list[Result] = self.by_digest.get(digest, [])[: len(sample)]
        if known and kind:
            known = list(map(TypeAdapter(kind).validate_python, known))
        self.was_reused = bool(known)
        self.on_progress(len(known), len(sample), False)
        # The size does not depend on a clock, so that all ranks of a learner take the same passes.
        size = max(self._piece_size_min, math.ceil(len(sample) / PIECES_MAX))
        while len(known) < len(sample):
            known = known + evaluate(list(sample[len(known) : len(known) + size]))
            self._keep(digest, known)
            self.on_progress(len(known), len(sample), True)
        return known

    def _keep(self, digest: str, results: list[Any]) -> None:
        """Stores a model's results. A full cache drops the oldest of those with the fewest."""
        kept = self.by_digest
        if digest not in kept and len(kept) == MODELS_MAX:
            del kept[min(kept, key=lambda each: len(kept[each]))]
        kept[digest] = results
