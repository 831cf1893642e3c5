"""Weights that the daemon streams into shared memory without a copy."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np

from p2pdiloco.optim.paging import pieces
from p2pdiloco_daemon.learner.messages import Blend, EndRound, Install
from p2pdiloco_daemon.system.processes.shared_memory import Vector


@dataclass(frozen=True, slots=True)
class Weights:
    """A vector plus an `offset`, which yields matching pieces each time that it is iterated."""

    values: Vector
    offset: Iterable[Vector] | None = None

    def pieces(self) -> Iterator[Vector]:
        if self.offset is None:
            return pieces(self.values)
        return (a + b for a, b in zip(pieces(self.values), self.offset, strict=True))


@dataclass(frozen=True, slots=True)
class Delivery:
    command: Install | EndRound | Blend
    weights: Weights
    kept_since: Weights | None = None
    """The learner's values from which the kept work is measured."""

    @property
    def is_plain_copy(self) -> bool:
        return self.weights.offset is None and self.kept_since is None

    def write(self, target: Vector) -> None:
        for destination, piece in zip(pieces(target), self.weights.pieces(), strict=True):
            np.copyto(destination, piece)
        if isinstance(self.command, Install) and self.kept_since:
            for destination, piece in zip(pieces(target), self.kept_since.pieces(), strict=True):
                destination -= np.float32(self.command.keep) * piece
