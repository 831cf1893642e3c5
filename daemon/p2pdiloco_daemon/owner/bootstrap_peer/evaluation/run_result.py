"""The result of a finished run, as the owner's node holds it in memory."""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.optim.merge import Vector
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel
from p2pdiloco_daemon.status.whole_run import GeneralResult


@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult:
    """The chosen model, and what is known of it so far."""

    anchors: Sequence[Vector]
    end: tuple[int, int]
    """The number of the run's last rollback, and the merges of its final model."""
    end_tokens: int
    """The tokens of the final model."""
    is_earlier: bool = False
    """Whether this is not the final model, but an earlier one that was clearly better."""
    is_average: bool = False
    """Whether these are the average of recent models."""
    evaluated: EvaluatedModel | None = None
    """The model's evaluation on the largest sample, if it has one. An earlier model always has."""
    base_loss: float | None = None
    """The base's loss on the same sample."""
    base_accuracy: float | None = None
    general: GeneralResult | None = None
    unchecked: tuple[str, ...] = ()
    """The names of the members whose work is in the model, although no trial has checked it."""
    is_confirmed: bool = True
    """Whether the node knows that no member holds a newer model."""

    @property
    def num_merges(self) -> int:
        return sum(self.evaluated.versions) if self.is_earlier and self.evaluated else self.end[1]

    @property
    def tokens(self) -> int:
        return self.evaluated.tokens if self.is_earlier and self.evaluated else self.end_tokens
