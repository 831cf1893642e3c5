"""Describes unwitnessed work that a node has kept unchecked, so that an export can warn of it."""

from typing import NamedTuple


class UncheckedWork(NamedTuple):
    """One member's unwitnessed work, which this node has kept without comparing the losses."""

    peer: str
    name: str
    num_merges_before: int
    """The model's number of merges before that work. A model with more contains some of it."""
    epoch: int
    """The number of the owner's newest rollback when the work was kept, or 0."""
