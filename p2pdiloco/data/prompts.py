"""Reads the rows of an RL task: a `prompt`, and any other columns.

The prompt is text or messages.
"""

import json
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, as_text, check_value, column_name, is_blank
from p2pdiloco.data.chat.conversations import holds_messages
from p2pdiloco.data.chat.turns import read_turns
from p2pdiloco.data.checks.refusals import require_few_bad_rows
from p2pdiloco.data.checks.split_doubts import (
    found_split_column,
    require_clear_splits,
    unsettled_column,
)
from p2pdiloco.data.formats.csv_layout import UNNAMED
from p2pdiloco.data.formats.decoding import check_encoding, split_lines
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import shown, skipped_lines
from p2pdiloco.data.reader import FileReader
from p2pdiloco.data.records import DataReport, PromptRow
from p2pdiloco.data.row_shapes.rows import BAD_ROWS_MAX, Shapes
from p2pdiloco.data.row_shapes.values import value_warnings
from p2pdiloco.data.sources import file_sources, of_split, training_sources
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import TRAIN, preferred_first
from p2pdiloco.spec import DataSpec

ROW_BYTES_MAX = 1 << 19
"""The largest row, as JSON. A row is read and sent to the task's code for each trajectory."""
COLUMNS_MAX = 256
"""The most columns in a file. Every row gets all of them, and each becomes a keyword argument of
the reward functions."""


def read_prompts(
    name: str, data: DataSpec, base: Path, report: DataReport, *, needs_prompt: bool = True
) -> Iterator[PromptRow]:
    """Yields the rows lazily, and notes the unusable ones in `report`.

    Raises UserError if too many rows are unusable, or if there is none.
    """
    if data.encoding is not None:
        check_encoding(data.encoding)
    sources = training_sources(file_sources([name], base, report, data.split), data, base, report)
    rows = _PromptReader(data, report, needs_prompt).read(sources)
    first = next(rows, None)
    if first is None:
        raise UserError(f"{shown(name)}: there are no prompts{skipped_lines(report)}")
    yield first
    yield from rows
    split_column = found_split_column(data, report)
    if split_column:
        raise unsettled_column(split_column)
    require_clear_splits(data, report)
    require_few_bad_rows(data, report)


def held_out_prompts(
    name: str, data: DataSpec, base: Path, *, needs_prompt: bool = True
) -> Iterator[PromptRow]:
    """Yields the rows of the first evaluation split that has usable ones, if there is any."""
    seen = DataReport()
    deque(read_prompts(name, data, base, seen, needs_prompt=needs_prompt), maxlen=0)
    files = file_sources([name], base, DataReport(), data.split)
    sources = [replace(source, split=source.split or TRAIN) for source in files]
    for split in preferred_first(seen.other_splits):
        report = DataReport()
        reader = _PromptReader(data.model_copy(update={"split": split}), report, needs_prompt)
        with suppress(UserError):  # Test rows that are of no use are not the run's fault.
            yield from reader.read(of_split(sources, split, report))
        if report.num_rows > report.bad_rows.count:
            return


class _PromptShapes(Shapes):
    """Accepts rows with a column `prompt`, and reads all their other columns too."""

    def __init__(self) -> None:
        super().__init__(DataSpec(text_column="prompt"))

    def reads(self, name: str) -> bool:
        return True

    def mismatch(self, names: Collection[str]) -> str:
        return f"there is no column prompt, only: {shown(', '.join(names)[:200])}; rename one"


class _PromptReader(FileReader[PromptRow]):
    """Reads the rows of a table, or the lines of a text file, as prompts."""

    def __init__(self, data: DataSpec, report: DataReport, needs_prompt: bool) -> None:
        super().__init__(data, _PromptShapes(), report, None)
        self._needs_prompt = needs_prompt
        self._columns: set[str] = set()

    def _from_text(self, chunks: Iterable[str], place: str, how: str) -> Iterator[PromptRow]:
        lines = enumerate(split_lines(chunks, place), 1)
        rows = ((f"{place}, line {number}", line.strip()) for number, line in lines if line.strip())
        return self._from_rows(rows, place, f"text {how}, one prompt per line")

    def _from_rows(self, rows: Iterable[Row], place: str, how: str) -> Iterator[PromptRow]:
        return self._converted(rows, lambda selected: self._prompts(selected, place, how))

    def _prompts(self, rows: Iterable[Row], place: str, how: str) -> Iterator[PromptRow]:
        num_good = 0
        num_bad = 0
        for origin, row in rows:
            try:
                yield self._row(row, origin)
                num_good += 1
            except RowError as error:
                self._report.skip_bad_row(str(error), origin)
                num_bad += 1
                if num_bad >= BAD_ROWS_MAX and num_bad > num_good and not self._data.skip_bad_rows:
                    break
        self._report.num_rows += num_good + num_bad
        self._report.note_read(how, place)

    def _row(self, value: JsonValue | RowError, origin: str) -> PromptRow:
        if isinstance(value, RowError):
            raise value
        check_value(value)
        cells = value if isinstance(value, dict) else {"prompt": value}
        row: PromptRow = {}
        for name, cell in cells.items():
            if column_name(name) == "prompt":
                row["prompt"] = cell
            elif not UNNAMED.fullmatch(name):
                row[name] = cell
        # Reward functions may take any value, but an empty cell that stands in for an error would
        # mislead them.
        checked = [name for name, cell in row.items() if name == "prompt" or cell == ""]
        for warning in value_warnings(row, checked, ["prompt"], nan_is_text=self._data.nan_is_text):
            self._report.warn(warning, origin)
        prompt = row.get("prompt")
        if not is_blank(prompt):
            row["prompt"] = self._prompt(prompt, origin)
        elif self._needs_prompt:
            raise RowError("its prompt is empty" if "prompt" in row else self._shapes.mismatch(row))
        num_bytes = len(json.dumps(row, ensure_ascii=False).encode())
        if num_bytes > ROW_BYTES_MAX:
            raise RowError(f"it has more than {ROW_BYTES_MAX:,} bytes")
        if len(self._columns.union(row)) > COLUMNS_MAX:
            raise RowError(f"this row would give the file more than {COLUMNS_MAX} columns")
        self._columns.update(row)
        return row

    def _prompt(self, value: JsonValue, origin: str) -> JsonValue:
        if not isinstance(value, list) and not holds_messages(value):
            return as_text(value, "column prompt")
        turns = read_turns([value] if isinstance(value, dict) else value, "prompt")
        warnings = [warning for turn in turns for warning in turn.warnings]
        for warning in dict.fromkeys(warnings):
            self._report.warn(warning, origin)
        return [turn.message for turn in turns]
