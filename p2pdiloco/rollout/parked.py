"""Keeps the keys and values of finished sequences in the rows that they have left.

The prefix tree holds copies. Once the rows take most of the cache, there is no room for a copy of
each, and every turn of a trajectory would compute its history again. A finished sequence therefore
stays parked in a spare row, until its next turn continues it or another sequence needs the row.

The running sequences have the first rows, so all parked rows lie after them.
"""

from collections.abc import Sequence

from p2pdiloco.rollout.rows import Rows


class ParkedRows:
    """The spare rows that still hold a finished sequence."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._tokens: dict[int, Sequence[int]] = {}
        """The tokens that each parked row holds, in the order in which they were parked."""

    @property
    def num_rows_needed(self) -> int:
        """The number of rows up to and including the last parked one."""
        return max(self._tokens, default=-1) + 1

    def add(self, row: int, tokens: Sequence[int]) -> None:
        """Records that a spare row holds the keys and values of `tokens`."""
        self._tokens[row] = tokens

    def claim(self, row: int, tokens: Sequence[int]) -> int:
        """Prepares the first spare row for a new sequence, and returns how many tokens it holds.

        A parked sequence that `tokens` continue is taken over. Otherwise their longest common
        prefix with one is copied. If no spare row is empty, the oldest parked sequence is lost.
        """
        if not self._tokens:
            return 0
        shared = {each: _num_shared(held, tokens) for each, held in self._tokens.items()}
        source = max(shared, key=shared.__getitem__)
        num_shared = shared[source]
        is_continued = num_shared == len(self._tokens[source])
        target = source if is_continued else self._least_needed(row)
        if target != source:
            self._rows.move(source, target, num_shared)
        self._tokens.pop(target, None)
        if target != row:
            self._rows.swap(target, row, max(num_shared, len(self._tokens.get(row, ()))))
            self._tokens = {
                target if each == row else each: held for each, held in self._tokens.items()
            }
        return num_shared

    def trim(self, num_rows: int, length: int) -> None:
        """Forgets the sequences that rows of this number and length cannot hold."""
        self._tokens = {
            row: held
            for row, held in self._tokens.items()
            if row < num_rows and len(held) <= length
        }

    def clear(self) -> None:
        self._tokens.clear()

    def _least_needed(self, first_spare: int) -> int:
        """Returns an empty spare row, or else the one that has been parked longest."""
        for row in range(first_spare, self._rows.num_rows):
            if row not in self._tokens:
                return row
        return next(iter(self._tokens))


def _num_shared(some: Sequence[int], others: Sequence[int]) -> int:
    """Returns the length of the common prefix."""
    for index, (one, other) in enumerate(zip(some, others, strict=False)):
        if one != other:
            return index
    return min(len(some), len(others))
