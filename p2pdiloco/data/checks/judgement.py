"""Checks the prepared examples, and warns of lost data and of doubtful targets."""

from collections.abc import Iterable, Iterator

import numpy as np
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import end_of_turn_ids
from p2pdiloco.data.checks.dropped_data import NOTABLE_SHARE, Trainable, dropped_data_warnings
from p2pdiloco.data.checks.target_checks import TargetChecks
from p2pdiloco.data.classes import classes_among, spelling_warnings
from p2pdiloco.data.records import ChatPiece, DataReport, Example
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.task import task_traits


class Judge:
    """Collects statistics on the examples that pass through `observed`, and derives warnings."""

    def __init__(self, task: TaskName, tokenizer: PreTrainedTokenizerBase) -> None:
        self._end_ids = end_of_turn_ids(tokenizer) if task_traits(task).imitates_answers else []
        self._added_ids = list(tokenizer.added_tokens_decoder)
        id_max = max(tokenizer.get_vocab().values())
        self._num_examples_by_target = np.zeros(id_max + 1, np.int64)
        self._is_read = np.zeros(id_max + 1, np.bool_)
        self._own_ids = _added_outside_template(tokenizer)
        self._num_examples = 0
        self._num_rows = 0
        self._num_without_end = 0
        self._has_seen_all = False
        self._has_chats = task_traits(task).marks_answers
        self._targets = TargetChecks(tokenizer, has_answers=self._has_chats)

    def observed(self, examples: Iterable[Example]) -> Iterator[Example]:
        """Yields the examples unchanged, and counts their targets and their missing end tokens."""
        for example in examples:
            targets = example.tokens[1:][example.is_target[1:]]
            self._num_examples_by_target[targets] += 1
            read = example.tokens[~example.is_target] if self._has_chats else example.tokens
            self._is_read[read] = True
            self._num_examples += 1
            if not isinstance(example, ChatPiece) or example.opening is not None:
                self._num_rows += 1
            if self._end_ids and targets[-1] not in self._end_ids:
                self._num_without_end += 1
            self._targets.add(example)
            yield example
        self._has_seen_all = True

    def key_tokens(self) -> list[int]:
        """Returns the targets that a model must be able to write: added tokens and common
        tokens."""
        counts = self._num_examples_by_target
        is_key = counts >= max(1, NOTABLE_SHARE * self._num_examples)
        is_key[self._added_ids] = counts[self._added_ids] > 0
        return np.flatnonzero(is_key).tolist()

    def key_inputs(self) -> list[int]:
        """Returns the added tokens that the data's own text gives the model to read."""
        return [token for token in self._own_ids if self._is_read[token]]

    def warnings(
        self,
        report: DataReport,
        data: DataSpec,
        positions: int | None,
        trainable: Trainable | None = None,
    ) -> Iterator[str]:
        """Yields the warnings about the examples so far. `positions` is the model's longest input.

        A chat template without an end token is not among them, since `report` has that warning.
        """
        yield from dropped_data_warnings(report, self._num_rows, positions, trainable)
        yield from spelling_warnings(classes_among(report.answers))
        yield from self._targets.warnings()
        if data.max_tokens and not self._has_seen_all:
            yield (
                f"only the first {data.max_tokens:,} tokens of the data are trained on; leave out "
                "--max-tokens (data.max_tokens) to train on all of it. To limit the length of each "
                "example, use --max-length"
            )
        if data.system and not (self._has_chats or data.prompt_column):
            yield "plain text gets no system message, so --system (data.system) is for chats only"
        if self._num_without_end >= max(1, NOTABLE_SHARE * self._num_examples):
            # Skipping would also lose the answers that splitting has kept whole.
            has_pieces = self._num_examples > self._num_rows
            or_skip = "" if has_pieces else ' or set data.long_rows = "skip"'
            yield (
                f"{self._num_without_end:,} of {self._num_examples:,} examples lack the end token "
                "of their last answer, so the model may not stop; if they are truncated, raise "
                f"data.sequence_length{or_skip}"
            )


def _added_outside_template(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Returns the added tokens that are not markup, whose meaning a model can tell by its place."""
    named = [name for name in tokenizer.special_tokens_map.values() if isinstance(name, str)]
    markup = f"{tokenizer.chat_template} {named}"
    added = tokenizer.added_tokens_decoder
    return [index for index, token in added.items() if token.content not in markup]
