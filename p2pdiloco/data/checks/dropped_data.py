"""Warns when much of the data is not learnt, and says how to fix that.

Data is dropped with skipped rows, truncated text and skipped files.
"""

import re
from collections.abc import Callable, Iterator
from itertools import accumulate, chain

from p2pdiloco.data.records import DataReport, Example
from p2pdiloco.data.row_shapes.converter import EMPTY_TEXT
from p2pdiloco.errors import UserError

NOTABLE_SHARE = 0.1
"""The share of rows or text from which a problem gets a warning. A smaller share is only listed in
the report."""

MOST = 0.5
"""The share of bytes in skipped files above which there is a warning. Empty rows also matter only
from half of the rows on. The share is high because nearly all data has some of these to spare."""

_ROW = re.compile(r", (line|row) \d+($| = | \()")
"""Matches a place that names a row."""


Trainable = Callable[[int], int | None]
"""Returns the longest length, up to the given one, that this machine has the memory for, if any."""


def dropped_data_warnings(
    report: DataReport, num_examples: int, positions: int | None, trainable: Trainable | None = None
) -> Iterator[str]:
    """Yields a warning for each large part that is dropped.

    `positions` is the model's longest input.
    """
    skipped_rows = _skipped_rows(report, num_examples)
    num_skipped = sum(skipped_rows.values())
    share_of_rows = num_skipped / max(1, num_skipped + num_examples)
    share_of_text = report.num_characters_lost / max(1, report.num_characters)
    share = max(share_of_rows, share_of_text)
    if share >= NOTABLE_SHARE:
        causes = length_advice(report, positions, trainable)
        counts = skipped_rows or {cause: note.count for cause, note in report.skipped.items()}
        if counts and (share_of_rows >= NOTABLE_SHARE or not causes):
            causes.insert(0, f"the usual cause: {max(counts, key=counts.__getitem__)}")
        lost = f"about {share:.0%} of the data is skipped or cut off, and is not trained on"
        yield "; ".join([lost, *causes])
    if report.files.share > MOST:
        cause = max(report.files.lost, key=report.files.lost.__getitem__)
        yield (
            f"about {report.files.share:.0%} of the files, by size, are not trained on; the usual "
            f"cause: {cause}"
        )


def length_advice(
    report: DataReport, positions: int | None = None, trainable: Trainable | None = None
) -> list[str]:
    """Returns advice on the sequence length that would fit nearly all of the overlong text.

    The list is empty if little of the text is too long.
    """
    total = sum(report.lengths.values())
    if total <= NOTABLE_SHARE * report.num_characters:
        return []
    lengths = sorted(report.lengths)
    sizes_that_fit = accumulate(report.lengths[length] for length in lengths)
    fitting = zip(lengths, sizes_that_fit, strict=True)
    length = next(length for length, size in fitting if size >= (1 - NOTABLE_SHARE) * total)
    # Of a chat with several answers, the length fits each answer with its question, but not all.
    are_split = report.long_chats.num_answers > report.long_chats.num_chats
    what = "turns" if are_split else "rows"
    wanted = min(length, positions or length)
    in_memory = trainable(wanted) if trainable else wanted
    if in_memory != wanted:
        limit = f", so it can train --max-length {in_memory} at most" if in_memory else ""
        return [
            f"{what} of up to {length} tokens need more memory than this machine has{limit}",
            "`train --no-train` leaves the training to larger machines",
        ]
    if positions and length > positions:
        return [
            (
                f"the long {what} need up to {length} tokens, and the model takes --max-length "
                f"{positions} at most; split them, or choose another model"
            )
        ]
    return [f"--max-length {length} (data.sequence_length = {length}) makes the long {what} fit"]


def with_length_advice(
    examples: Iterator[Example],
    report: DataReport,
    positions: int | None = None,
    trainable: Trainable | None = None,
) -> Iterator[Example]:
    """Returns the examples. If there is none, it adds `length_advice` to their UserError."""
    try:
        first = next(examples)
    except UserError as error:
        advice = length_advice(report, positions, trainable)
        raise UserError("\n  ".join([str(error), *advice])) from error
    return chain([first], examples)


def _skipped_rows(report: DataReport, num_examples: int) -> dict[str, int]:
    """Returns the number of skipped rows for each cause.

    Empty rows count only if there are at least as many of them as there are examples.
    """
    counts = {
        cause: note.count for cause, note in report.skipped.items() if _ROW.search(note.places[0])
    }
    if counts.get(EMPTY_TEXT, 0) < num_examples:
        counts.pop(EMPTY_TEXT, None)
    return counts
