"""Reads the owner's validation files, `data.eval_paths`, which are then the held-out data."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from itertools import islice
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport, Example, Record
from p2pdiloco.data.sources import Source
from p2pdiloco.data.task_reader import reader_for
from p2pdiloco.data.tokenizing.examples import to_examples
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import USUAL_SPLITS
from p2pdiloco.registry import DataFormat
from p2pdiloco.spec import DataSpec

RECORDS_MAX = 100_000
"""The most validation records that are read. Each takes a few hundred bytes of memory while the
training data is compared with them."""


class Validation:
    """The records of the validation files, which must be kept out of the training data.

    The constructor reads the files, and raises UserError if they have no rows. They are read as
    text unless the `task` has a reader of its own, which may need the `tokenizer`. Of several
    splits, the first among `USUAL_SPLITS` is read.
    """

    def __init__(
        self,
        data: DataSpec,
        base: Path,
        task: DataFormat | None = None,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> None:
        errors = []
        for split in USUAL_SPLITS:
            self.report = DataReport()
            update = {"source": "files", "paths": data.eval_paths, "dataset": None, "split": split}
            self._data = data.model_copy(update=update)
            self._reader = reader_for(task, self._data, tokenizer)
            try:
                with _naming_the_key():
                    self.sources = self._reader.files(base, self.report)
                    records = self._records(DataReport())
                    self._origins = {self._digest(each): each.origin for each in records}
                return
            except UserError as error:
                errors.append(error)
        raise errors[0]

    def without_its_files(self, sources: list[Source], report: DataReport) -> list[Source]:
        """Returns the training sources without the validation files, which may share their
        folder."""
        validation_paths = {Path(source.name).resolve() for source in self.sources}
        remaining = []
        for source in sources:
            if source.kind == "file" and Path(source.name).resolve() in validation_paths:
                report.skip("held out by data.eval_paths", shown(source.name))
            else:
                remaining.append(source)
        if not remaining:
            raise UserError(
                "data.eval_paths names every file of the training data, so nothing is left to "
                "train on; name other files, or remove the key to hold out a part of these"
            )
        return remaining

    def leaves_out(self, record: Record, report: DataReport) -> bool:
        """Returns whether a training record is a copy of a validation record, and reports it if
        so."""
        origin = self._origins.get(self._digest(record))
        if origin:
            report.skip("a copy of a row in data.eval_paths", f"{record.origin} = {origin}")
        return bool(origin)

    def examples(self, task: DataFormat, tokenizer: PreTrainedTokenizerBase) -> Iterator[Example]:
        """Yields the examples, in the format of the training data."""
        records = self._records(self.report)
        with _naming_the_key():
            _, examples = to_examples(records, self._data, task, tokenizer, self.report)
            yield from examples

    def _records(self, report: DataReport) -> Iterator[Record]:
        records = (record for _, record in self._reader.records(self.sources, report))
        yield from islice(records, RECORDS_MAX)
        first_skipped = next(records, None)
        if first_skipped:
            report.skip(f"all after the first {RECORDS_MAX:,} rows", first_skipped.origin)

    def _digest(self, record: Record) -> bytes:
        text = json.dumps(self._reader.identity(record), sort_keys=True)
        return blake2b(text.encode(), digest_size=16).digest()


@contextmanager
def _naming_the_key() -> Iterator[None]:
    """Prefixes any UserError with the spec key and the option that name the validation files."""
    try:
        yield
    except UserError as error:
        raise UserError(f"data.eval_paths (--eval-data): {error}") from error
