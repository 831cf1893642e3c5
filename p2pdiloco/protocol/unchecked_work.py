"""Describes unwitnessed work without a check. The core saves that, and an export reads it."""

from typing import NamedTuple


class UncheckedWork(NamedTuple):
    """One member's unwitnessed work, which this node has kept without comparing the losses."""

    peer: str
    name: str
    num_merges_before: int
    """The merges of the model before that work. Any later model contains some of it."""
    epoch: int
