"""Encodes batches of pieces independently of each other, so that several processes can share them.

A batch gives its examples, and a report of its own. The results are taken in the order of the
batches, so neither the examples nor the report depend on how many processes there are.
"""

from collections.abc import Callable, Iterable, Iterator
from copy import copy
from dataclasses import dataclass, fields
from typing import Any, Protocol

from p2pdiloco.data.classes import add_answers
from p2pdiloco.data.records import DataReport, Example, LongChats, add_notes
from p2pdiloco.data.tokenizing.examples import Encoder


class BatchMap(Protocol):
    """Like `Executor.map`, this takes all items at once, and yields their results in order."""

    def __call__[Item, Result](
        self, function: Callable[[Item], Result], items: Iterable[Item], /
    ) -> Iterator[Result]: ...


def map_in_process[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item]
) -> Iterator[Result]:
    """The `BatchMap` without any other process."""
    return map(function, list(items))


@dataclass(frozen=True, slots=True)
class EncodedBatch:
    examples: list[Example]
    report: DataReport
    """What the encoder has noted about this batch alone."""

    def add_to(self, total: DataReport) -> None:
        """Adds everything that an encoder may have noted to the report on all data."""
        own = self.report
        add_notes(total.skipped, own.skipped)
        add_notes(total.warnings, own.warnings)
        add_notes(total.left_out, own.left_out)
        add_notes(total.changed, own.changed)
        add_answers(total.answers, own.answers)
        total.bad_rows.count += own.bad_rows.count
        total.bad_rows.places = total.bad_rows.places or own.bad_rows.places
        total.num_characters += own.num_characters
        total.num_characters_lost += own.num_characters_lost
        total.num_text_tokens += own.num_text_tokens
        total.num_unknown_tokens += own.num_unknown_tokens
        for length, size in own.lengths.items():
            total.note_long(length, size)
        for name in (each.name for each in fields(LongChats)):
            count = getattr(total.long_chats, name) + getattr(own.long_chats, name)
            setattr(total.long_chats, name, count)


@dataclass(frozen=True, slots=True)
class BatchEncoder:
    """The function that is mapped over the batches. `report` is the one that `encoder` has."""

    encoder: Encoder[Any]
    report: DataReport

    def __call__(self, pieces: list[Any]) -> EncodedBatch:
        total = copy(self.report)
        self.report.restore(DataReport())
        try:
            return EncodedBatch(list(self.encoder.examples(pieces)), copy(self.report))
        finally:
            self.report.restore(total)
