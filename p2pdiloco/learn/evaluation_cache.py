"""Remembers how models did on held-out examples, so that each is evaluated once per model.

Every sample is the first of the held-out examples. A smaller sample of a known model therefore
costs nothing, and a larger one only its further examples.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

MODELS_MAX = 16
"""This covers the base and the whole curve of a short run, where a repetition matters most."""

E = TypeVar("E")
Result = TypeVar("Result")


class EvaluationCache:
    """A few models' results on each example, such as its loss, by the digests of their weights."""

    def __init__(self) -> None:
        self.was_reused = False
        """Whether the last `of_model` block has skipped any example."""
        self._by_digest: dict[str, list[Any]] = {}
        self._digest = ""

    @contextmanager
    def of_model(self, digest: str) -> Iterator[None]:
        """Names the model that the block evaluates. With an empty digest, nothing is remembered."""
        self._digest = digest
        self.was_reused = False
        try:
            yield
        finally:
            self._digest = ""

    def complete(
        self, sample: Sequence[E], evaluate: Callable[[list[E]], list[Result]]
    ) -> list[Result]:
        """Returns the result of each example, and calls `evaluate` only on the unknown ones."""
        digest = self._digest
        if not digest:
            return evaluate(list(sample))
        self._digest = ""  # A task that evaluates twice may be comparing with another model.
        known = self._by_digest.get(digest, [])
        self.was_reused = bool(known)
        if len(known) < len(sample):
            known = known + evaluate(list(sample[len(known) :]))
            self._keep(digest, known)
        return known[: len(sample)]

    def _keep(self, digest: str, results: list[Any]) -> None:
        """Stores the results, if need be in place of the oldest that are cheapest to repeat."""
        kept = self._by_digest
        if digest not in kept and len(kept) == MODELS_MAX:
            del kept[min(kept, key=lambda each: len(kept[each]))]
        kept[digest] = results
