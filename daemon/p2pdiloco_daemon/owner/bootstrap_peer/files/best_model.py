"""Stores the merged model with the lowest held-out loss so far, and formats evaluation results.

The base model is never the best model. The weights and their result share one checksummed file, so
neither a crash nor a reader can see one without the other. All file access blocks.
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from pydantic import BaseModel

from p2pdiloco.data.sharding.held_out import scored_on
from p2pdiloco.errors import StoreError
from p2pdiloco.learn.paired_losses import ExampleLoss
from p2pdiloco.optim.fragment_state import payload_digest
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import pieces
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.files import (
    disk_access,
    logging_store_errors,
    pack_head,
    read_body,
    read_head,
    write_whole,
)
from p2pdiloco_daemon.storage.ownership import OWNERS_FOLDER
from p2pdiloco_daemon.training.learner.messages import HeldOutScore


class EvaluatedModel(BaseModel, frozen=True):
    """Identifies a merged model, and holds the result of its evaluation."""

    versions: tuple[int, ...]
    digests: tuple[str, ...]
    """The state digest of each fragment."""
    tokens: int
    loss: float
    """The loss in nats per token, unless the run's `Scale` gives it another meaning."""
    accuracy: float | None = None
    """The kind of accuracy that the task's traits name, if the task has one."""
    num_examples: int = 0
    """The number of examples that were evaluated, or 0 if that is not known."""
    examples: tuple[ExampleLoss, ...] = ()
    """The loss of each example, if the task reports them."""
    precision: str = "float32"
    """The precision in which the model was evaluated."""
    is_average: bool = False
    """Whether this is the average of recent models, of which `versions` names the newest."""
    epoch: int = 0
    """The number of the last rollback order before this model."""
    sample_share: float = STANDARD_SAMPLE
    """The size of the sample, relative to the standard one."""

    def with_score(self, score: HeldOutScore, sample_share: float) -> EvaluatedModel:
        """Returns the same model with the result of another evaluation."""
        return self.model_copy(update={**score._asdict(), "sample_share": sample_share})

    @property
    def sample_words(self) -> str:
        return on_sample(self.num_examples, self.sample_share)

    def has_weights_of(self, other: EvaluatedModel) -> bool:
        return self.digests == other.digests and self.is_average == other.is_average


class Scale(NamedTuple):
    """Formats a run's evaluation results, as losses or as rewards.

    An RL run stores the negated reward as its loss, so that lower is better in every run.
    """

    is_reward: bool = False
    scored_on: str = "held-out"
    accuracy_name: str = "accuracy"
    loss_per: str = "token"

    @classmethod
    def of_run(cls, spec: RunSpec) -> Scale:
        traits = spec.traits
        return cls(traits.rolls_out, scored_on(spec), traits.accuracy_name, traits.loss_per)

    @property
    def title(self) -> str:
        return f"{self.scored_on} {self.name}"

    @property
    def name(self) -> str:
        return "reward" if self.is_reward else "loss"

    def of(self, loss: float) -> float:
        """Converts a stored loss to the number that people see."""
        return 0.0 - loss if self.is_reward else loss

    def words(self, loss: float) -> str:
        """Formats a stored loss with its title, as in "held-out loss 1.2345"."""
        return f"{self.title} {self.of(loss):.4f}"

    def with_unit(self, loss: float) -> str:
        return f"{self.of(loss):.4f}" if self.is_reward else f"{loss:.4f} nats per {self.loss_per}"

    def describe(self, evaluated: EvaluatedModel) -> str:
        """Formats a model's evaluation for its card."""
        words = self.on_card(evaluated.loss, evaluated.accuracy, evaluated.sample_words)
        return words if evaluated.precision == "float32" else f"{words}, in {evaluated.precision}"

    def on_card(self, loss: float, accuracy: float | None, sample: str) -> str:
        sample = sample or ", on a fixed sample"
        return f"{self.with_unit(loss)}{self.and_accuracy(accuracy)}{sample}"

    def and_accuracy(self, accuracy: float | None) -> str:
        """Formats an accuracy as a suffix for a formatted loss."""
        return "" if accuracy is None else f", {self.accuracy_name} {accuracy:.1%}"


def on_sample(num_examples: int, sample_share: float = STANDARD_SAMPLE) -> str:
    """Returns the suffix that says what a result is of. A task need not count its examples."""
    if num_examples:
        return f", on {plural(num_examples, 'example')}"
    return f", on {sample_share:.0%} of the sample" if sample_share < STANDARD_SAMPLE else ""


def best_path(directory: Path) -> Path:
    return directory / OWNERS_FOLDER / "best.model"


def write_best(directory: Path, evaluated: EvaluatedModel, anchors: Sequence[Vector]) -> None:
    """Replaces the best model's file. Raises StoreError if the disk fails, and keeps the old
    file."""
    body = [anchor.data.cast("B") for anchor in anchors]
    head = pack_head(0, 0, evaluated.model_dump_json().encode(), body, _digest(anchors))
    write_whole(best_path(directory), head, body)


def _digest(anchors: Sequence[Vector]) -> str:
    hasher = hashlib.blake2b(digest_size=32)
    for anchor in anchors:
        for piece in pieces(anchor):
            hasher.update(piece.data)
    return hasher.hexdigest()


def remove_best(directory: Path) -> None:
    with disk_access(directory):
        best_path(directory).unlink(missing_ok=True)


def describe_best(directory: Path, anchors: Sequence[Vector] = ()) -> EvaluatedModel | None:
    """Returns the best model's description, or None if its file is missing or damaged.

    If `anchors` are given, it also returns None unless they are that model's weights.
    """
    if best_path(directory).exists():
        with logging_store_errors():
            entry = read_head(best_path(directory), 0, 0)
            if not anchors or entry.digest == _digest(anchors):
                return EvaluatedModel.model_validate_json(entry.record)
    return None


def read_best(directory: Path, sizes: Sequence[int]) -> tuple[EvaluatedModel, list[Vector]]:
    """Returns the best model and its anchors. Raises StoreError if the file is missing or
    damaged."""
    path = best_path(directory)
    while True:
        entry = read_head(path, 0, 0)
        body = read_body(entry)
        if body and payload_digest(body) == entry.digest and len(body) == 4 * sum(sizes):
            anchors = split_anchors(np.frombuffer(body, np.float32), sizes)
            return EvaluatedModel.model_validate_json(entry.record), anchors
        if read_head(path, 0, 0) == entry:  # Otherwise a better model has just replaced the file.
            raise StoreError(f"{path} is damaged; remove it, or export without --best")


def split_anchors(values: Vector, sizes: Sequence[int]) -> list[Vector]:
    """Splits a flat vector into fragments of these sizes."""
    return np.split(values, np.cumsum(sizes)[:-1])
