"""Turns a spec's data into examples, and resumes after an interruption.

An `Overview` of the rows first decides the template's defaults and finds the data's own test rows.

The data is always tokenized in the same segments, so the examples do not depend on whether or where
the work was interrupted. A later attempt loads the saved segments and skips the files that they
cover. It rereads the start of the file in which they end, without tokenizing that part.
"""

import hashlib
import json
import math
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from importlib.metadata import version
from itertools import chain, groupby, islice
from operator import itemgetter
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import defaults_in
from p2pdiloco.data.chat.row_defaults import with_run_defaults
from p2pdiloco.data.chat.splitting import USUAL_CHARACTERS_PER_TOKEN
from p2pdiloco.data.checks.refusals import require_few_bad_rows, settled
from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.records import Conversation, DataReport, Example, Progress, Record
from p2pdiloco.data.sources import require_within_limit
from p2pdiloco.data.task_reader import reader_for
from p2pdiloco.data.tokenizing.examples import (
    Encoder,
    choose_encoder,
    guess_task,
    nonempty,
    num_characters,
)
from p2pdiloco.data.tokenizing.overview import Overview
from p2pdiloco.data.tokenizing.segments import Position, SegmentLog
from p2pdiloco.data.tokenizing.tokenizer import is_byte_tokenizer
from p2pdiloco.data.tokenizing.validation import Validation, validation_in_data
from p2pdiloco.errors import UserError
from p2pdiloco.registry import DataFormat
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.traits import TRAITS

SEGMENT_CHARACTERS = 1 << 23
"""The characters in a segment. An interruption loses at most one segment of work, and a segment's
examples are held in memory."""

PIECE_CHARACTERS_MIN = 100
"""The least size with which a piece counts towards a segment, since the example of a shorter piece
takes as much memory."""

CHARACTERS_PER_TOKEN_MAX = 2 * USUAL_CHARACTERS_PER_TOKEN
"""With `data.max_tokens`, the overview reads this many characters for each token, which covers all
rows that are trained on."""

_Numbered = Iterator[tuple[int, Record]]
"""Records, each paired with the index of its source."""


class Preparation:
    """One attempt to turn a spec's data into examples.

    The constructor lists the files, and raises UserError if they are too large for a run. If
    `folder` is given, segments are saved there. The caller removes it once the shards are written.
    """

    def __init__(
        self,
        data: DataSpec,
        task: DataFormat | None,
        tokenizer: PreTrainedTokenizerBase,
        base: Path,
        report: DataReport,
        folder: Path | None = None,
    ) -> None:
        self._data = data
        self._task = task
        self._base = base
        self._folder = folder
        self._given_tokenizer = tokenizer
        self._report = report
        self._reader = reader_for(task, data, tokenizer)
        self._sources = self._reader.sources(base, report)
        self.validation = Validation(data, base, task, tokenizer) if data.eval_paths else None
        """The records to hold out. A split of the data is known once `examples` has been called."""
        if self.validation:
            self._sources = self.validation.without_its_files(self._sources, report)
        require_within_limit(self._sources, data, are_bytes=is_byte_tokenizer(tokenizer))
        self._log: SegmentLog | None = None
        self._position = Position()
        self._chats_to_try: list[Conversation] = []
        self.defaults = defaults_in(tokenizer)
        """The defaults that the rows call for, once `examples` has been called."""

    @property
    def tokenizer(self) -> PreTrainedTokenizerBase:
        """The tokenizer that renders the examples. Its template is the one that exports get."""
        return with_run_defaults(self._given_tokenizer, self.defaults, self._data)

    def tried_chats(self) -> Iterator[tuple[Conversation, list[Example]]]:
        """Yields some chats that fit the sequence length, each with the sequences that learn it.

        Call it after `examples`. It yields nothing unless the task learns answers from text alone.
        """
        traits = TRAITS[self._task] if self._task else None
        if not (traits and traits.marks_answers) or traits.takes_pictures:
            return
        report = DataReport()
        data = self._data.model_copy(update={"long_rows": "skip"})
        _, encoder, _ = choose_encoder(iter(()), data, self._task, self.tokenizer, report)
        for chat in self._chats_to_try:
            with suppress(UserError):  # A single row may look like a fault of the whole data.
                examples = encoder.examples(encoder.pieces([chat]))
                sequences = [
                    each for example in examples for each in example.sequences(traits.num_sequences)
                ]
                if sequences:
                    yield chat, sequences

    def examples(self, progress: Progress | None = None) -> tuple[DataFormat, Iterator[Example]]:
        """Returns the task and the examples, as `to_examples` does.

        `data.max_tokens` only reduces the total that `progress` gets. `write_shards` enforces it.
        """
        meter = _ProgressMeter(progress, self._data.max_tokens)
        before = deepcopy(self._report)
        records = self._reader.records(self._sources, self._report, meter.on_bytes)
        head = self._head(records)
        following = list(islice(records, 1))
        records = chain(head, following, records)
        first = [record for _, record in head]
        overview, data = self._overview(first, progress, has_more=bool(following))
        if data != self._data:
            has_other_rows = data.split_column != self._data.split_column
            self._adopt(data)
            self._report.restore(before)
            if has_other_rows:
                return self.examples(progress)
            records = self._reader.records(self._sources, self._report, meter.on_bytes)
        self.defaults = overview.defaults
        self._chats_to_try = overview.chats
        self.validation = self.validation or validation_in_data(
            self._data,
            self._base,
            self._sources,
            overview.report,
            self._task or guess_task(first),
            self.tokenizer,
            self._report,
        )
        if self._folder and self._reader.saves_segments:
            self._log = SegmentLog(self._folder, self._key())
        task, encoder, records = choose_encoder(
            self._without_copies(records), self._data, self._task, self.tokenizer, self._report
        )
        self._task = task
        examples = meter.counted(self._resumed(encoder, records, meter))
        return task, self._checked(nonempty(examples, self._report))

    def _head(self, records: _Numbered) -> list[tuple[int, Record]]:
        """Takes the first records, which take about a second to read."""
        size = SEGMENT_CHARACTERS // 2  # What is read ahead must not reach beyond a saved segment.
        if self._data.max_tokens:
            size = min(size, USUAL_CHARACTERS_PER_TOKEN * self._data.max_tokens)
        rows = islice(records, self._reader.rows_surveyed)
        return list(until_full(rows, lambda item: _segment_share(item[1]), size))

    def _overview(
        self, first: list[Record], progress: Progress | None, *, has_more: bool
    ) -> tuple[Overview, DataSpec]:
        """Returns the overview, and the table [data] with what it has settled.

        If a decision needs more than the `first` records, all are read an extra time.
        """
        data = self._data
        overview = Overview.of(first, self._report, self._given_tokenizer)
        if has_more:
            if not overview.needs_all_rows(data):
                return overview, data
            report = DataReport()
            records = map(itemgetter(1), self._reader.records(self._sources, report, progress))
            room = CHARACTERS_PER_TOKEN_MAX * (data.max_tokens or math.inf)
            trained_on = until_full(records, num_characters, room)
            overview = Overview.of(trained_on, report, self._given_tokenizer)
        return overview, settled(data, overview.report)

    def _adopt(self, data: DataSpec) -> None:
        """Reads all data, also `data.eval_paths`, with what the overview has settled."""
        self._data = data
        self._reader = reader_for(self._task, data, self._given_tokenizer)
        if self.validation:
            self.validation = Validation(data, self._base, self._task, self._given_tokenizer)

    def _checked(self, examples: Iterator[Example]) -> Iterator[Example]:
        """Yields the examples, and counts the bad rows at their end, or at `data.max_tokens`."""
        num_left = self._data.max_tokens or math.inf
        for example in examples:
            if 0 <= num_left < len(example.tokens):
                require_few_bad_rows(self._data, self._report)
            num_left -= len(example.tokens)
            yield example
        require_few_bad_rows(self._data, self._report)

    def _without_copies(self, records: _Numbered) -> _Numbered:
        """Yields the records that are no copies of validation records."""
        for index, record in records:
            if not (self.validation and self.validation.leaves_out(record, self._report)):
                yield index, record

    def _resumed(
        self, encoder: Encoder[Any], records: Iterator[tuple[int, Record]], meter: "_ProgressMeter"
    ) -> Iterator[Example]:
        """Yields the examples of the saved segments, and then tokenizes the rest of the data."""
        saved_report = None
        segments = self._log.read() if self._log else ()
        for position, saved_report, examples in segments:
            self._position = position
            self._report.restore(saved_report)
            yield from examples
        pieces = self._pieces(encoder, records)
        if saved_report:
            start = self._position
            self._report.restore(DataReport())  # The saved report covers what is reread.
            rest = self._reader.records(self._sources, self._report, meter.on_bytes, start.source)
            pieces = self._pieces(encoder, self._without_copies(rest))
            deque(islice(pieces, start.num_pieces), maxlen=0)  # Skip the pieces that were saved.
            self._report.restore(saved_report)
        yield from self._tokenized(encoder, pieces)

    def _pieces(
        self, encoder: Encoder[Any], records: Iterator[tuple[int, Record]]
    ) -> Iterator[Any]:
        """Yields the encoder's pieces, and keeps `_position` just after the latest piece."""
        for source, group in groupby(records, itemgetter(0)):
            source_records = map(itemgetter(1), group)
            for number, piece in enumerate(encoder.pieces(source_records), 1):
                self._position = Position(source, number)
                yield piece

    def _tokenized(self, encoder: Encoder[Any], pieces: Iterator[Any]) -> Iterator[Example]:
        """Tokenizes segment by segment.

        Only full segments are saved, so small data writes no file.
        """
        num_characters = 0

        def segment(first: object) -> Iterator[Any]:
            nonlocal num_characters
            for piece in chain([first], pieces):
                num_characters += max(encoder.num_characters(piece), PIECE_CHARACTERS_MIN)
                yield piece
                if num_characters >= SEGMENT_CHARACTERS:
                    return

        for first in pieces:
            num_characters = 0
            examples = []
            for example in encoder.examples(segment(first)):
                examples.append(example)
                yield example
            if self._log and num_characters >= SEGMENT_CHARACTERS:
                self._log.append(self._position, self._report, examples)

    def _key(self) -> str:
        """Returns a digest of everything that the examples depend on.

        That excludes `max_tokens`.
        """
        tokenizer = self._given_tokenizer
        rules = tokenizer.backend_tokenizer.to_str() if tokenizer.is_fast else tokenizer.get_vocab()
        inputs = [
            [version(name) for name in ("p2pdiloco", "transformers")],
            [self._data.model_dump(exclude={"max_tokens"}), self._task, self._sources],
            self.validation.sources if self.validation else None,
            [rules, tokenizer.chat_template, tokenizer.special_tokens_map],
        ]
        text = json.dumps(inputs, sort_keys=True, default=repr)
        return hashlib.sha256(text.encode()).hexdigest()[:32]


def _segment_share(record: Record) -> int:
    """Returns about the characters with which a record counts towards a segment."""
    return max(num_characters(record), PIECE_CHARACTERS_MIN)


class _ProgressMeter:
    """Reports progress in bytes read.

    With `max_tokens`, the total is the number of bytes that those tokens need at the rate so far.
    """

    def __init__(self, progress: Progress | None, max_tokens: int | None) -> None:
        self._progress = progress
        self._max_tokens = max_tokens
        self._num_tokens = 0

    def counted(self, examples: Iterator[Example]) -> Iterator[Example]:
        for example in examples:
            self._num_tokens += len(example.tokens)
            yield example

    def on_bytes(self, done: int, total: int | None) -> None:
        if self._progress:
            self._progress(done, self._bytes_to_read(done, total))

    def _bytes_to_read(self, done: int, total: int | None) -> int | None:
        """Estimates how many of the `total` bytes will be read, or returns None if unknown."""
        if not (self._max_tokens and total):
            return total
        if not self._num_tokens:
            return None
        needed = done * self._max_tokens // self._num_tokens
        if not needed:
            return 0
        return min(total, max(done, needed))
