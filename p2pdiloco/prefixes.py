"""Compares the beginnings of texts, or of lists of tokens."""

from collections.abc import Sequence


def shared_length[T](one: Sequence[T], other: Sequence[T]) -> int:
    """Returns the length of the longest prefix that both sequences have."""
    for index, (mine, theirs) in enumerate(zip(one, other, strict=False)):
        if mine != theirs:
            return index
    return min(len(one), len(other))
