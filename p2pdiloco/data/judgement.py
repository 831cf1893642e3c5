"""Judges the prepared examples: whether the data has arrived in them, and whether answers end."""

import re
from collections.abc import Iterable, Iterator

import numpy as np
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat import end_of_turn_ids
from p2pdiloco.data.records import DataReport, Example
from p2pdiloco.data.rows import EMPTY_TEXT
from p2pdiloco.registry import DataFormat
from p2pdiloco.spec.traits import TRAITS

NOTABLE_SHARE = 0.1
"""Less than this is only listed in the report."""

_ROW = re.compile(r", (line|row) \d+($| = )")
"""The place of a row, unless that is in another split."""


class Judge:
    """Counts the examples that pass through `observed`."""

    def __init__(self, task: DataFormat, tokenizer: PreTrainedTokenizerBase) -> None:
        self._ends = end_of_turn_ids(tokenizer) if TRAITS[task].imitates_answers else []
        self._added = list(tokenizer.added_tokens_decoder)
        self._examples_with = np.zeros(max(tokenizer.get_vocab().values()) + 1, np.int64)
        self._num_examples = self._num_endless = 0

    def observed(self, examples: Iterable[Example]) -> Iterator[Example]:
        for example in examples:
            targets = example.tokens[1:][example.is_target[1:]]
            self._examples_with[targets] += 1
            self._num_examples += 1
            self._num_endless += bool(self._ends) and targets[-1] not in self._ends
            yield example

    def key_tokens(self) -> list[int]:
        """Returns the targets that a model must be able to write: added ones and common ones."""
        matters = self._examples_with >= max(1, NOTABLE_SHARE * self._num_examples)
        matters[self._added] = self._examples_with[self._added] > 0
        return np.flatnonzero(matters).tolist()

    def warnings(self, report: DataReport) -> Iterator[str]:
        """A template without an end token is in `report` already."""
        if (share := self._share_lost(report)) >= NOTABLE_SHARE:
            yield (
                f"about {share:.0%} of the data is skipped or cut off, and is not trained on; the "
                "lines on the data give the causes"
            )
        if self._num_endless >= max(1, NOTABLE_SHARE * self._num_examples):
            yield (
                f"{self._num_endless:,} of {self._num_examples:,} examples lack the end token of "
                "their last answer, so the model may not stop; if they are truncated, raise "
                'data.sequence_length or set data.long_rows = "skip"'
            )

    def _share_lost(self, report: DataReport) -> float:
        """Returns the share of the rows or that of the text, whichever is larger."""
        notes = (note for cause, note in report.skipped.items() if cause != EMPTY_TEXT)
        num_rows = sum(note.count for note in notes if _ROW.search(note.places[0]))
        of_text = report.num_characters_lost / max(1, report.num_characters)
        return max(num_rows / max(1, num_rows + self._num_examples), of_text)
