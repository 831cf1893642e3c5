"""Status section for the episodes that this node's worker has ended."""

from collections.abc import Sequence
from dataclasses import dataclass

EPISODES_MAX = 8
"""They are part of each status, so are sent once a second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    number: int
    """From 0. The middle turns of a long episode are left out."""
    prompt: str
    """The text that the policy has read since its last answer. Long texts lose their middle."""
    answer: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Episode:
    step: int
    trajectory: int
    reward: float | None
    """None if the environment has failed."""
    is_cut: bool
    turns: Sequence[Turn]
