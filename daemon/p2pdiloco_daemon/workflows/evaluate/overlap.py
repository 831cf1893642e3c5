"""Finds the test rows that a run has trained on, by searching its training shards.

A chat counts if its last question was asked in training with the same context, whatever the answer
was there. A text counts if a passage from its middle was trained on.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import Shard
from p2pdiloco.spec.files import shard_name, shards_in, training_shards
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.system.progress import EXAMPLE, progress_bar
from p2pdiloco_daemon.workflows.evaluate.rows import TokenizedRows
from p2pdiloco_daemon.workflows.evaluate.scoring import turns_in

PASSAGE_TOKENS = 32
"""The length of a passage. Two unrelated texts seldom share this many tokens in a row."""


@dataclass(frozen=True, slots=True)
class Overlap:
    """The test rows that a model was trained on, as far as this machine can tell."""

    rows: frozenset[int] = frozenset()
    is_complete: bool = False
    """Whether all of the run's training data was searched."""


def overlap_with(tasks: Sequence[Task], rows: TokenizedRows, *, has_answers: bool) -> Overlap:
    """Searches the shards that this machine has of these runs, which are ordered newest first."""
    if not tasks:
        return Overlap()
    folders = (task.files.data for task in tasks)
    shards = [folder / shard_name(index) for folder in folders for index in shards_in(folder)]
    # A row's probes are the byte strings to search for. One match means that it was trained on.
    probes_of = _last_prompt if has_answers else _passages
    probes = {index: probes_of(examples) for index, examples in rows.examples.items()}
    found: set[int] = set()
    with progress_bar("looking for the rows in the training data", EXAMPLE) as progress:
        for num_done, path in enumerate(shards):
            progress(num_done * len(probes) // len(shards), len(probes))
            sequences = (one for each in Shard(path) for one in each.sequences())
            text = b"".join(_packed(each.tokens) for each in sequences)
            found.update(row for row, own in probes.items() if any(each in text for each in own))
    oldest = tasks[-1].spec
    # An adapter from elsewhere has learnt from data that cannot be searched.
    has_unknown_start = bool(oldest.adapter and oldest.adapter.start)
    return Overlap(frozenset(found), all(map(_has_all_shards, tasks)) and not has_unknown_start)


def _has_all_shards(task: Task) -> bool:
    num_shards = len(shards_in(task.files.data))
    return task.spec.shares_data and 0 < num_shards == len(training_shards(task.spec))


def _last_prompt(examples: Sequence[Example]) -> list[bytes]:
    *_, last = turns_in(examples[-1:])
    return [_packed(last.prompt)]


def _passages(examples: Sequence[Example]) -> list[bytes]:
    """Returns the two passages around the middle of a text, or all of a short text.

    Training cuts a text into windows. A cut may fall into one passage, but then spares the other.
    """
    tokens = np.concatenate([each.tokens for each in examples])
    if len(tokens) < 2 * PASSAGE_TOKENS:
        return [_packed(tokens)]
    middle = len(tokens) // 2
    starts = (middle - PASSAGE_TOKENS, middle)
    return [_packed(tokens[start : start + PASSAGE_TOKENS]) for start in starts]


def _packed(tokens: Sequence[int] | np.ndarray) -> bytes:
    return np.asarray(tokens, "<u4").tobytes()
