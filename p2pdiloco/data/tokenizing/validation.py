"""Reads the rows that are set aside for evaluation: `data.eval_paths`, or a split of the data."""

import json
import math
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from hashlib import blake2b
from itertools import islice
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.checks.refusals import require_few_bad_rows
from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport, Example, Omission, Record
from p2pdiloco.data.sources import Source, evaluation_sources, file_sources, of_split
from p2pdiloco.data.tokenizing.examples import num_characters, to_examples
from p2pdiloco.data.tokenizing.task_reader import reader_for
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.files.splits import TRAIN, preferred_first, selected_splits
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec

RECORDS_MAX = 100_000
"""The most validation records that are read. Each takes a few hundred bytes of memory while the
training data is compared with them."""


class Validation:
    """The records of the validation files, which must be kept out of the training data.

    The constructor reads the files, and raises UserError if they have no rows. They are read as
    text unless the `task` has a reader of its own, which may need the `tokenizer`. Of several
    splits, the first among `EVALUATION_SPLITS` is read.
    """

    name = "data.eval_paths"
    """What messages call these records."""

    def __init__(
        self,
        data: DataSpec,
        base: Path,
        task: TaskName | None = None,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> None:
        self._task = task
        self._tokenizer = tokenizer
        self.report = DataReport()
        data = data.model_copy(update={"paths": data.eval_paths})
        with self._naming_errors():
            self.files = file_sources(data.paths, base, self.report, TRAIN)
            # A first pass selects no split, so that `seen` lists every split that the files have.
            self._select(data, "", self.files)
            seen = DataReport()
            of_split(self.files, "", seen)
            with suppress(UserError):
                deque(self._records(seen), maxlen=0)
            split = next(iter(preferred_first(seen.other_splits)), TRAIN)
            self._select(data, split, self.files)
            self._index_records()

    def without_its_files(self, sources: list[Source], report: DataReport) -> list[Source]:
        """Returns the training sources without the validation files, which may share their
        folder."""
        validation_paths = {Path(source.name).resolve() for source in self.files}
        remaining = []
        for source in sources:
            if source.kind == "file" and Path(source.name).resolve() in validation_paths:
                report.skip(Omission("held out by data.eval_paths"), shown(source.name))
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
            report.skip(f"a copy of a row in {self.name}", f"{record.origin} = {origin}")
        return bool(origin)

    def records(self) -> Iterator[Record]:
        """Yields the records, and notes in `report` how they are read."""
        return self._records(self.report)

    def examples(self, task: TaskName, tokenizer: PreTrainedTokenizerBase) -> Iterator[Example]:
        """Yields the examples, in the format of the training data."""
        records = self.records()
        with self._naming_errors():
            _, examples = to_examples(records, self._data, task, tokenizer, self.report)
            yield from examples
            self.report.other_splits.pop(TRAIN, None)
            require_few_bad_rows(self._data, self.report)

    def _select(self, data: DataSpec, split: str, files: Sequence[Source]) -> None:
        """Prepares to read one split of the files."""
        update = {"source": "files", "eval_paths": data.paths, "dataset": None, "split": split}
        self._data = data.model_copy(update=update)
        self._reader = reader_for(self._task, self._data, self._tokenizer)
        self.sources = self._reader.data_files(of_split(files, split, DataReport()))

    def _index_records(self) -> None:
        """Remembers the digest of each record, by which `leaves_out` recognizes its copies."""
        self._origins = {self._digest(each): each.origin for each in self._records(DataReport())}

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
    def _naming_errors(self) -> Iterator[None]:
        """Prefixes any UserError with the name of these records."""
        try:
            yield
        except UserError as error:
            option = " (--eval-data)" if self.name == Validation.name else ""
            raise UserError(f"{self.name}{option}: {error}") from error


class _SplitOfData(Validation):
    """The records of an evaluation split of the training data."""

    def __init__(
        self,
        data: DataSpec,
        split: str,
        files: Sequence[Source],
        task: TaskName | None,
        tokenizer: PreTrainedTokenizerBase,
    ) -> None:
        self.name = f'the split "{split}"'
        self._task = task
        self._tokenizer = tokenizer
        self.report = DataReport()
        self.files = list(files)
        # Test rows often lack their answers, and no training is lost with them.
        self._select(data.model_copy(update={"skip_bad_rows": True}), split, files)
        self._index_records()

    def _records(self, report: DataReport) -> Iterator[Record]:
        """Yields at most about one character for each token of `data.max_tokens`, if set."""
        room = self._data.max_tokens or math.inf
        return until_full(super()._records(report), num_characters, room)


def validation_in_data(
    data: DataSpec,
    base: Path,
    training: Sequence[Source],
    task: TaskName,
    tokenizer: PreTrainedTokenizerBase,
    report: DataReport,
) -> Validation | None:
    """Returns the first of the data's evaluation splits that the task can use, if there is any.

    `report` is that of a reading of the `training` sources. A split that is of no use, such as
    test rows without answers, is noted in it.
    """
    files = evaluation_sources(data, base)
    inside = set(report.other_splits) if report.names_splits else set()
    splits = {*inside, *(file.split for file in files)} - selected_splits(data.split)
    for split in preferred_first(splits):
        mixed = training if split in inside else ()
        sources = [*(replace(source, split=source.split or TRAIN) for source in mixed), *files]
        try:
            validation = _SplitOfData(data, split, sources, task, tokenizer)
            next(validation.examples(task, tokenizer))  # This raises if no row is usable.
        except UserError as error:
            report.skip(f'the split "{split}", which cannot be held out', one_line(error))
        else:
            validation.report.restore(DataReport())
            return validation
    return None
