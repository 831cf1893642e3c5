"""Remembers how models did on held-out examples, so that each is evaluated once per model.

Every sample is the first of the held-out examples. A smaller sample of a known model therefore
costs nothing, and a larger one only its further examples. Those are evaluated in pieces, after each
of which the caller can count and save the results.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from pydantic import TypeAdapter

MODELS_MAX = 16
"""This covers the base and the whole curve of a short run, where a repetition matters most."""
PIECES_MAX = 32
"""A sample has at most this many pieces, because examples share passes only within a piece."""


class EvaluationCache:
    """A few models' results on each example, such as its loss, by the digests of their weights."""

    def __init__(self) -> None:
        self.was_reused = False
        """Whether the last `of_model` block has skipped any example."""
        self.by_digest: dict[str, list[Any]] = {}
        """The results, which JSON can hold."""
        self.on_progress: Callable[[int, int, bool], object] = lambda *_: None
        """Is called with the examples that are known, all those of the sample, and whether some
        have just been evaluated."""
        self._digest = ""
        self._piece_size_min = 1

    def restore(self, by_digest: Mapping[str, list[Any]]) -> None:
        """Takes the results of an earlier cache, after their way through JSON."""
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
        """Stores the results, if need be in place of the oldest that are cheapest to repeat."""
        kept = self.by_digest
        if digest not in kept and len(kept) == MODELS_MAX:
            del kept[min(kept, key=lambda each: len(kept[each]))]
        kept[digest] = results
