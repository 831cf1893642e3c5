"""Reads a sample of a run's records, to which a new draft of a spec is fitted."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice

from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.records import DataReport, Record
from p2pdiloco.data.sources import Source, as_sample
from p2pdiloco.data.task_reader import TaskReader
from p2pdiloco.data.tokenizing.examples import num_characters
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

CHARACTERS_READ = 1 << 24
"""The characters of the data that a sample has, which take about a second to read."""

SAMPLE_FACTOR_MAX = 10
"""A sample may exceed its size by this factor, since even the smallest file gives some rows."""


def sampled_records(
    reader: TaskReader, sources: Sequence[Source], data: DataSpec, report: DataReport
) -> list[Record]:
    """Returns all records of small data, or else the first and some from all over it."""
    records = _first_records(reader, sources, report, 1)
    size = sum(map(num_characters, records))
    has_more = len(records) == reader.rows_surveyed or size > CHARACTERS_READ
    # Of a dataset, the rest would have to be downloaded, and beyond `max_tokens` it is not learnt.
    if has_more and not (data.dataset or data.max_tokens):
        with suppress(UserError):  # The check reports a later fault, with its true line.
            records[1:] = _first_records(reader, as_sample(sources), report, SAMPLE_FACTOR_MAX)
    return records


def _first_records(
    reader: TaskReader, sources: Sequence[Source], report: DataReport, factor: int
) -> list[Record]:
    numbered = islice(reader.records(sources, report), factor * reader.rows_surveyed)
    records = (record for _, record in numbered)
    return list(until_full(records, num_characters, factor * CHARACTERS_READ))
