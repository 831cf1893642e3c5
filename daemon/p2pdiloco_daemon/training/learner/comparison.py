"""Compares a trained model's responses with the base's, for the people who judge the run.

Besides the answers to sample prompts, it compares the losses on the general chats. Those are
everyday questions from outside the run's data, which show whether the model has forgotten. A member
that trains on its own data stores that result in a file.
"""

from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel

from p2pdiloco.learn.paired_losses import FORGOTTEN_NATS, Forgetting, forgetting_of
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.whole_run import Answer, GeneralResult, Sample
from p2pdiloco_daemon.storage.files import disk_access, read_json, write_json
from p2pdiloco_daemon.training.learner.messages import Responses

GENERAL_FILE = "general.json"
HAS_FORGOTTEN = (
    "the model has forgotten how to answer everyday questions. That does no harm if it only has to "
    "do your task, as a classifier does. To keep both, add everyday examples to the data"
)


class Comparison(NamedTuple):
    """What two models have written. Only the prompt of `general` is not from the run's data."""

    samples: tuple[Sample, ...] = ()
    general: GeneralResult | None = None


class StoredGeneral(BaseModel, frozen=True):
    """The final model's result on the general chats, in a run on own data."""

    model: int
    """The `model_tag` of that model."""
    weights: str
    """The digest of its weights, by which an export recognizes them."""
    result: GeneralResult


def compare(before: Responses, after: Responses) -> Comparison:
    """Pairs the base's responses with those of a trained model."""
    pairs = zip(before.answers, after.answers, strict=True)
    # Each entry is a prompt, followed by the fields of an `Answer`.
    samples = tuple(Sample(old[0], Answer(*old[1:]), Answer(*new[1:])) for old, new in pairs)
    if not after.general_losses:
        return Comparison(samples)
    forgetting = forgetting_of(before.general_losses, after.general_losses)
    # Where there are general losses, the first sample is that of the general prompt.
    return Comparison(samples[1:], _general_result(samples[0], forgetting))


def read_general(directory: Path) -> StoredGeneral | None:
    """Returns what the peer in this directory has stored, if anything. This blocks."""
    return read_json(_path(directory), StoredGeneral)


def write_general(directory: Path, stored: StoredGeneral) -> None:
    """Raises StoreError if the disk fails. This blocks."""
    path = _path(directory)
    with disk_access(path):
        path.parent.mkdir(parents=True, exist_ok=True)
    write_json(path, stored)


def _path(directory: Path) -> Path:
    return RunFiles.in_directory(directory).data / GENERAL_FILE


def _general_result(sample: Sample, forgetting: Forgetting | None) -> GeneralResult:
    if forgetting is None:
        return GeneralResult(sample=sample, words="general chats: the loss is not finite")
    before, after, num_chats, is_clear = forgetting
    losses = (
        f"on {plural(num_chats, 'general chat')}, the loss of the answer's first token was "
        f"{before:.2f} before training and {after:.2f} after"
    )
    rule = f"only a consistent rise of over {FORGOTTEN_NATS:g} counts"
    # That model may be an earlier run's result, which has forgotten already.
    none = "no clear forgetting compared with the model that this run started from"
    return GeneralResult(
        sample=sample,
        words=f"clear forgetting: {losses}" if is_clear else f"{none}: {losses}; {rule}",
        loss_before=before,
        loss=after,
        num_chats=num_chats,
        warning=HAS_FORGOTTEN if is_clear else None,
    )
