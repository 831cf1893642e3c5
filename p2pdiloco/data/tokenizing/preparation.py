"""Turns a spec's data into examples, and resumes after an interruption.

`Preparation.examples` works in two stages:

1. It reads the first rows into an `_Overview`, which decides the chat template's defaults. Some
   decisions, such as which rows are test rows, need all rows. Those then wait in a `_RecordStore`,
   so that the files are still read only once.
2. The task's encoder divides the records into *pieces*, its units of work. A few million characters
   of pieces make a *segment*, which is tokenized in batches and then saved.

The data is always tokenized in the same segments and batches, so the examples do not depend on the
number of cores, or on where the work was interrupted. A later attempt loads the saved segments. It
passes over the files that they cover, and over the start of the file in which they end.
"""

import hashlib
import json
import math
import pickle  # noqa: TID251  # Only this process writes the file, which has no name.
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy, deepcopy
from dataclasses import dataclass, fields
from importlib.metadata import version
from itertools import chain, dropwhile, groupby, islice
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import Any, Protocol, Self
from weakref import finalize

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.long_chats import USUAL_CHARACTERS_PER_TOKEN
from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in
from p2pdiloco.data.chat.row_defaults import ChatTally, with_run_defaults
from p2pdiloco.data.checks.refusals import require_few_bad_rows, settled
from p2pdiloco.data.classes import add_answers
from p2pdiloco.data.formats.reservoir import reservoir, until_full
from p2pdiloco.data.records import (
    Conversation,
    DataReport,
    Example,
    LongChats,
    Progress,
    Record,
    add_notes,
)
from p2pdiloco.data.sources import require_within_limit
from p2pdiloco.data.tokenizing.examples import (
    Encoder,
    checked,
    choose_encoder,
    guess_task,
    in_batches,
    nonempty,
    num_characters,
)
from p2pdiloco.data.tokenizing.segments import Position, SegmentLog
from p2pdiloco.data.tokenizing.task_reader import reader_for
from p2pdiloco.data.tokenizing.tokenizer import is_byte_tokenizer
from p2pdiloco.data.tokenizing.validation import Validation, validation_in_data
from p2pdiloco.errors import UserError
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.task import task_traits

SEGMENT_CHARACTERS = 1 << 23
"""The characters in a segment. An interruption loses at most one segment of work, and a segment's
records and examples are held in memory."""

PIECE_CHARACTERS_MIN = 100
"""The least size with which a piece counts towards a segment, since the example of a shorter piece
takes as much memory."""

CHARACTERS_PER_TOKEN_MAX = 2 * USUAL_CHARACTERS_PER_TOKEN
"""With `data.max_tokens`, the overview reads this many characters for each token, which covers all
rows that are trained on."""

_Numbered = Iterator[tuple[int, Record]]
"""Records, each paired with the index of its source."""


CHATS_KEPT = 32
"""The chats on which the export's prompts are compared with the examples. They take less than a
second."""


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


class Preparation:
    """One attempt to turn a spec's data into examples.

    The constructor lists the files, and raises UserError if they are too large for a run. If
    `folder` is given, segments are saved there. The caller removes it once the shards are written.
    """

    def __init__(
        self,
        data: DataSpec,
        task: TaskName | None,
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
        self._has_stored_records = False
        self._meter = _ProgressMeter(None, None)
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
        traits = task_traits(self._task)
        if not traits.marks_answers or traits.takes_pictures:
            return
        report = DataReport()
        data = self._data.model_copy(update={"long_rows": "skip"})
        _, encoder, _ = choose_encoder(iter(()), data, self._task, self.tokenizer, report)
        for chat in self._chats_to_try:
            examples = encoder.examples(encoder.pieces([chat]))
            sequences = [each for one in examples for each in one.sequences(traits.num_sequences)]
            if sequences:
                yield chat, sequences

    def examples(
        self, progress: Progress | None = None, map_batches: BatchMap = map_in_process
    ) -> tuple[TaskName, Iterator[Example]]:
        """Returns the task and the examples, as `to_examples` does.

        `map_batches` may share the tokenizing among several cores. The examples may go beyond
        `data.max_tokens`, which `write_shards` enforces.
        """
        self._meter = _ProgressMeter(progress, self._data.max_tokens)
        before = deepcopy(self._report)
        records = self._read()
        head = self._head(records)
        overview = _Overview.of(map(itemgetter(1), head), self._given_tokenizer)
        following = list(islice(records, 1))
        has_more = bool(following)
        records = chain(head, following, records)
        self._has_stored_records = has_more and overview.needs_all_rows(self._data, self._report)
        if self._has_stored_records:
            overview, records = self._overview_of_all(records)
        has_seen_all_rows = self._has_stored_records or not has_more
        if has_seen_all_rows:
            data = settled(self._data, self._report)
            if data != self._data:
                # The rows have revealed a key, such as `split_column`. Start again with it.
                self._adopt(data)
                self._report.restore(before)
                return self.examples(progress, map_batches)
        self.defaults = overview.defaults
        self._chats_to_try = overview.chats
        self.validation = self.validation or validation_in_data(
            self._data,
            self._base,
            self._sources,
            self._task or guess_task([record for _, record in head]),
            self.tokenizer,
            self._report,
        )
        if not self._reader.has_only_tokens:
            map_batches = map_in_process  # Other examples may need torch, which cannot be forked.
        elif self._folder:
            self._log = SegmentLog(self._folder, self._key())
        task, encoder, records = choose_encoder(
            records, self._data, self._task, self.tokenizer, self._report
        )
        self._task = task
        examples = checked(self._resumed(encoder, records, map_batches), self._report)
        return task, self._with_few_bad_rows(nonempty(examples, self._report))

    def _read(self, start: int = 0) -> _Numbered:
        """Reads the sources from the index `start` on."""
        records = self._reader.records(self._sources, self._report, self._meter.on_bytes, start)
        return self._meter.reading(records)

    def _head(self, records: _Numbered) -> list[tuple[int, Record]]:
        """Takes the first records, which take about a second to read."""
        size = SEGMENT_CHARACTERS // 2  # What is read ahead must not reach beyond a saved segment.
        if self._data.max_tokens:
            size = min(size, USUAL_CHARACTERS_PER_TOKEN * self._data.max_tokens)
        rows = islice(records, self._reader.rows_surveyed)
        return list(until_full(rows, lambda item: _segment_share(item[1]), size))

    def _overview_of_all(self, records: _Numbered) -> tuple[_Overview, _Numbered]:
        """Returns the overview of all rows that are trained on, and the records once more."""
        store = _RecordStore(self._folder.parent if self._folder else None)
        trained_on = records
        if self._data.max_tokens:
            room = CHARACTERS_PER_TOKEN_MAX * self._data.max_tokens
            trained_on = until_full(records, lambda item: num_characters(item[1]), room)
        stored = map(itemgetter(1), store.keeping(trained_on))
        return _Overview.of(stored, self._given_tokenizer), chain(store, records)

    def _adopt(self, data: DataSpec) -> None:
        """Switches to another table [data], for the training data and for `data.eval_paths`."""
        self._data = data
        self._reader = reader_for(self._task, data, self._given_tokenizer)
        if self.validation:
            self.validation = Validation(data, self._base, self._task, self._given_tokenizer)

    def _with_few_bad_rows(self, examples: Iterator[Example]) -> Iterator[Example]:
        """Yields the examples, and then raises UserError if too many rows were bad.

        It also checks at `data.max_tokens`, since the caller stops reading there.
        """
        num_left = self._data.max_tokens or math.inf
        for example in examples:
            crosses_max_tokens = 0 <= num_left < len(example.tokens)
            if crosses_max_tokens:
                require_few_bad_rows(self._data, self._report)
            num_left -= len(example.tokens)
            yield example
        require_few_bad_rows(self._data, self._report)

    def _resumed(
        self, encoder: Encoder[Any], records: _Numbered, map_batches: BatchMap
    ) -> Iterator[Example]:
        """Yields the examples of the saved segments, and then tokenizes the rest of the data."""
        saved_report = None
        segments = self._log.read() if self._log else ()
        for position, saved_report, examples in segments:
            self._position = position
            self._report.restore(saved_report)
            self._meter.on_examples(examples)
            yield from examples
        start = self._position
        records = self._meter.taking(records)
        if saved_report:
            # The saved report covers the pieces that are passed over below, so their notes go into
            # an empty one, which it then replaces.
            self._report.restore(DataReport())
            if self._has_stored_records:
                records = dropwhile(lambda item: item[0] < start.source, records)
            else:
                records = self._meter.taking(self._read(start.source))
        pieces = self._pieces(encoder, records)
        if saved_report:
            deque(islice(pieces, start.num_pieces), maxlen=0)
            self._report.restore(saved_report)
        yield from self._tokenized(encoder, pieces, map_batches)

    def _pieces(self, encoder: Encoder[Any], records: _Numbered) -> Iterator[tuple[Any, int]]:
        """Yields the encoder's pieces with their sizes, and keeps `_position` after the latest."""
        for source, group in groupby(records, itemgetter(0)):
            trained_on = (record for _, record in group if not self._is_held_out(record))
            for number, piece in enumerate(encoder.pieces(trained_on), 1):
                self._position = Position(source, number)
                yield piece, max(encoder.num_characters(piece), PIECE_CHARACTERS_MIN)

    def _is_held_out(self, record: Record) -> bool:
        return bool(self.validation and self.validation.leaves_out(record, self._report))

    def _tokenized(
        self, encoder: Encoder[Any], pieces: Iterator[tuple[Any, int]], map_batches: BatchMap
    ) -> Iterator[Example]:
        """Tokenizes segment by segment. Only full ones are saved, so small data writes no file."""
        encode = _BatchEncoder(encoder, self._report)
        # A whole segment is read ahead, which must not take much more than `max_tokens` needs.
        room = min(SEGMENT_CHARACTERS, self._data.max_tokens or SEGMENT_CHARACTERS)
        for first in pieces:
            segment = _Segment(chain([first], pieces), room, self._meter)
            examples = []
            for index, batch in enumerate(map_batches(encode, segment.batches())):
                batch.add_to(self._report)
                self._meter.on_examples(batch.examples, segment.records_taken[index])
                examples += batch.examples
                yield from batch.examples
            if self._log and segment.size >= SEGMENT_CHARACTERS:
                self._log.append(self._position, self._report, examples)

    def _key(self) -> str:
        """Returns a digest of everything that the examples depend on, except `max_tokens`."""
        tokenizer = self.tokenizer
        rules = tokenizer.backend_tokenizer.to_str() if tokenizer.is_fast else tokenizer.get_vocab()
        inputs = [
            [version(name) for name in ("p2pdiloco", "transformers")],
            [self._data.model_dump(exclude={"max_tokens"}), self._task, self._sources],
            self.validation.sources if self.validation else None,
            [rules, tokenizer.chat_template, tokenizer.special_tokens_map],
        ]
        text = json.dumps(inputs, sort_keys=True, default=repr)
        return hashlib.sha256(text.encode()).hexdigest()[:32]


class _Segment:
    """Takes pieces until they fill the `room`, and groups them into batches meanwhile."""

    def __init__(self, pieces: Iterator[tuple[Any, int]], room: int, meter: _ProgressMeter) -> None:
        self._pieces = pieces
        self._room = room
        self._meter = meter
        self.size = 0
        self.records_taken: list[int] = []
        """For each batch, how many records of the data are tokenized once it is done."""

    def batches(self) -> Iterator[list[Any]]:
        for batch in in_batches(self._fitting(), itemgetter(1)):
            self.records_taken.append(self._meter.num_taken)
            yield [piece for piece, _ in batch]

    def _fitting(self) -> Iterator[tuple[Any, int]]:
        for piece, size in self._pieces:
            self.size += size
            yield piece, size
            if self.size >= self._room:
                return


@dataclass(frozen=True, slots=True)
class _Overview:
    """What some or all of the rows have shown, for the decisions that precede the tokenizing."""

    defaults: PromptDefaults
    chats: list[Conversation]
    """A uniform sample of the chats."""

    @classmethod
    def of(cls, records: Iterable[Record], tokenizer: PreTrainedTokenizerBase) -> Self:
        """Goes through the records, in bounded memory."""
        tally = ChatTally()
        chats = tally.counted(record for record in records if isinstance(record, Conversation))
        sample = reservoir(chats, lambda chat: (chat, 1), CHATS_KEPT)
        return cls(tally.defaults(tokenizer), sample)

    def needs_all_rows(self, data: DataSpec, report: DataReport) -> bool:
        """Returns whether this start of the data leaves any decision to the other rows."""
        if report.names_splits or report.labels or report.answer_numbers.column:
            return True
        if data.split_column or any(map(report.may_name_splits, report.column_splits)):
            return True
        # Later chats could overturn the defaults. A dataset may first have to be downloaded whole,
        # which is worth the wait only if these defaults would change how its rows are rendered.
        changes_rows = self.defaults.system or self.defaults.thinking.is_off
        return bool(self.chats and (changes_rows or not data.dataset))


class _RecordStore:
    """Keeps numbered records in a file, so that data which is gone through twice is read once.

    The file is in `folder`, or else in the system's temporary folder.
    """

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder or Path(gettempdir())
        self._num_batches = 0
        with self._writing():
            self._folder.mkdir(parents=True, exist_ok=True)
            self._file = TemporaryFile(dir=self._folder)  # noqa: SIM115
        finalize(self, self._file.raw.close)  # What a full disk has refused is not tried again.

    def keeping(self, records: Iterable[tuple[int, Record]]) -> Iterator[tuple[int, Record]]:
        """Yields the records, and stores them."""
        for batch in in_batches(records, lambda item: num_characters(item[1])):
            with self._writing():
                pickle.dump(batch, self._file)
                self._file.flush()
            self._num_batches += 1
            yield from batch

    def __iter__(self) -> Iterator[tuple[int, Record]]:
        self._file.seek(0)
        for _ in range(self._num_batches):
            yield from pickle.load(self._file)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise UserError(
                f"the rows cannot be written to {self._folder} ({error.strerror}); make room for "
                "their text, which is kept there until it is tokenized"
            ) from error


@dataclass(frozen=True, slots=True)
class _EncodedBatch:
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
class _BatchEncoder:
    """Encodes batches of pieces independently, so that several processes can share them.

    A batch gives its examples, and a report of its own. The results are taken in the order of the
    batches, so neither the examples nor the report depend on how many processes there are.
    `report` must be the one in which `encoder` notes. It is emptied for a batch, and then restored.
    """

    encoder: Encoder[Any]
    report: DataReport

    def __call__(self, pieces: list[Any]) -> _EncodedBatch:
        total = copy(self.report)
        self.report.restore(DataReport())
        try:
            return _EncodedBatch(list(self.encoder.examples(pieces)), copy(self.report))
        finally:
            self.report.restore(total)


class _ProgressMeter:
    """Reports how far the reading and the tokenizing have come, as one number of bytes.

    Half of a byte counts as done when it is read, and the other half when it is tokenized.
    With `max_tokens`, the total is the number of bytes that those tokens need at the rate so far.
    """

    def __init__(self, progress: Progress | None, max_tokens: int | None) -> None:
        self._progress = progress
        self._max_tokens = max_tokens
        self._bytes_read = 0
        self._bytes_total: int | None = None
        self._bytes_tokenized = 0
        self._num_tokens = 0
        self._num_read = 0
        self.num_taken = 0
        """The records that have been handed to the encoder."""

    def reading[Item](self, records: Iterator[Item]) -> Iterator[Item]:
        """Yields and counts the records of a new reading."""
        self._num_read = 0
        for record in records:
            self._num_read += 1
            yield record

    def taking[Item](self, records: Iterator[Item]) -> Iterator[Item]:
        """Yields and counts the records of that reading on their way to the encoder."""
        self.num_taken = 0
        for record in records:
            self.num_taken += 1
            yield record

    def on_bytes(self, done: int, total: int | None) -> None:
        self._bytes_read = done
        self._bytes_total = total
        self._report()

    def on_examples(self, examples: Sequence[Example], num_records: int = 0) -> None:
        """Counts further examples, with which the first `num_records` records are tokenized."""
        self._num_tokens += sum(len(each.tokens) for each in examples)
        estimate = self._bytes_read * num_records // max(1, self._num_read)
        self._bytes_tokenized = max(self._bytes_tokenized, estimate)
        self._report()

    def _report(self) -> None:
        if not self._progress:
            return
        done = (self._bytes_read + self._bytes_tokenized) // 2
        if not (self._max_tokens and self._bytes_total):
            self._progress(done, self._bytes_total)
        elif self._num_tokens and self._bytes_tokenized:
            needed = self._bytes_tokenized * self._max_tokens // self._num_tokens
            total = min(self._bytes_total, needed)
            self._progress(min(done, total), total)
        else:
            self._progress(done, None)


def _segment_share(record: Record) -> int:
    """Returns about the characters with which a record counts towards a segment."""
    return max(num_characters(record), PIECE_CHARACTERS_MIN)
