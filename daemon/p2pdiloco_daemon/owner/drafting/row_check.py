"""Refuses a new draft whose data would be refused, if that data is small enough to be read now."""

from collections import deque
from itertools import islice
from pathlib import Path

from p2pdiloco.data.checks.refusals import settled
from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.limits import EmptyFileError
from p2pdiloco.data.reader import read_sources
from p2pdiloco.data.tables.survey import CHARACTERS_MAX, ROWS_MAX, SampleCache
from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.task import TaskTraits


def checked_rows(draft: RunSpec, base: Path, cache: SampleCache) -> dict[str, object]:
    """Returns the keys of [data] that the rows settle.

    Raises UserError if they leave a doubt, or if a named file is empty. Larger data, and any other
    fault, which an edit of the draft may mend, is left to the check that precedes the signing.
    """
    traits = draft.traits
    has_rows = traits.has_sequences and traits.reader == TaskTraits().reader
    if not (has_rows and draft.data.paths) or draft.data.max_tokens:
        return {}
    data = with_defaults(draft).data
    try:
        sources, report = cache.listing(data, base)
        records = (record for _, record in read_sources(sources, data, report))
        head = until_full(islice(records, ROWS_MAX), lambda each: len(str(each)), CHARACTERS_MAX)
        deque(head, maxlen=0)
        if next(records, None):
            return {}
    except EmptyFileError:
        raise
    except UserError:
        return {}
    numbers = settled(data, report).answer_numbers
    if numbers in (data.answer_numbers, "text"):  # A stale "text" would hide a change of the data.
        return {}
    return {"answer_numbers": numbers}
