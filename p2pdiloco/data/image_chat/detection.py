"""Tells from a sample whether data has pictures, and finds their column.

`tables/columns.py` chooses the question and the answer among the other columns.
The choice is written into a new spec. Reading never guesses, so that a spec keeps its meaning.
"""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from pydantic import JsonValue

from p2pdiloco.data.cells import is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.classification.folders import is_named_like_image
from p2pdiloco.data.column_names import CHOSEN, CLASS_NAME
from p2pdiloco.data.image_chat.placement import Placement
from p2pdiloco.data.image_chat.reader import picture_folder
from p2pdiloco.data.image_chat.references import (
    is_url,
    listed_references,
    looks_like_picture,
    unwrapped,
)
from p2pdiloco.data.image_chat.rows import DEFAULT_QUESTION, PICTURE_COLUMNS
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.data.row_shapes.values import with_class_names
from p2pdiloco.data.tables.columns import (
    ColumnChoice,
    Keys,
    choose_about_pictures,
    names_in,
    names_under,
)
from p2pdiloco.data.tables.survey import DataSurvey, FileSample
from p2pdiloco.data.tables.table import EXAMPLE_CHARACTERS_MAX, Table
from p2pdiloco.spec import DataSpec

LABEL_QUESTION = "What is in this picture?"
"""The question for a table of labels, which a request to describe the picture would not fit."""

_CAPTION = re.compile(r"(.*_)?(caption|description|transcription|transcript)s?|text|alt(_text)?")
_PICTURE_PROPERTY = re.compile(r"(.*_)?(width|height|size|format|mode)")


@dataclass(frozen=True, slots=True)
class _PictureSample:
    """Some rows of one file."""

    table: Table
    """The rows, with a path or a short note in place of each picture."""
    picture_columns: list[str]
    """The columns that hold pictures, the likeliest first."""
    url_columns: set[str]
    """The picture columns that hold URLs."""
    has_parts: bool
    """Whether any message has a part that is a picture."""


@dataclass(frozen=True, slots=True)
class _PictureRow:
    cells: Cells
    picture_columns: list[str]
    has_parts: bool


def find_pictures(survey: DataSurvey, named: Keys | None = None) -> ColumnChoice | None:
    """Returns how to read the data, or None if its sample has no pictures.

    `named` holds the keys of [data] with which the owner has named columns. No picture is opened. A
    folder of nothing but pictures, and data that cannot be read, give None.
    """
    named = named or {}
    if "text_column" in named:  # The owner wants plain text to be learnt.
        return None
    if named.get("header") is False:
        survey = survey.without_header()
    for sample in map(_picture_sample, survey.of_whole_split().main_files()):
        if survey.data.header and any(map(is_named_like_image, sample.picture_columns)):
            # The first line of the table names a picture, so it is a row like the others.
            return find_pictures(survey, {"header": False, **named})
        columns = names_under("image_column", named) or sample.picture_columns
        if sample.has_parts or any(name in sample.table.examples for name in columns):
            choice = _choice(sample, columns, named)
            return replace(choice, examples=sample.table.examples, has_pictures=True)
    return None


def find_picture_folder(survey: DataSurvey) -> ColumnChoice | None:
    """Returns how to read pictures that have captions beside them or lie in folders of classes."""
    folder = picture_folder(survey.all_sources)
    if folder is None:
        return None
    question = LABEL_QUESTION if folder.answer == "label" else DEFAULT_QUESTION
    keys: Keys = {"image_column": "image", "completion_column": folder.answer}
    return ColumnChoice(keys, has_pictures=True, question=question)


def _choice(sample: _PictureSample, columns: Sequence[str], named: Keys) -> ColumnChoice:
    """Chooses one of the picture `columns`, and finds the columns of text that go with it."""
    table = sample.table
    if not columns:
        return _of_chats(table, named)
    column = columns[0]
    keys: Keys = {"image_column": column, **named}
    if _has_chats(table, column, named):
        choice = _of_chats(table, named if column in PICTURE_COLUMNS else keys)
    else:
        choice = _of_table(table, [*columns, *sample.picture_columns], keys)
    if "image_column" in named:
        return choice
    has_alternative = any(name not in sample.url_columns for name in columns[1:])
    is_link = column in sample.url_columns and column not in PICTURE_COLUMNS
    is_clear = choice.is_clear and not has_alternative and not is_link
    return replace(choice, is_clear=is_clear, is_link=is_link)


def _has_chats(table: Table, picture_column: str, named: Keys) -> bool:
    """Returns whether the rows have messages, or the form of Alpaca or of preference pairs."""
    if _names_text(named):
        return "messages_column" in named or "chosen_column" in named
    if any(column.holds_chats for column in table.columns):
        return True
    shape = _recognized_columns(table)
    is_known = "instruction" in shape or any(name in CHOSEN for name in shape)
    return is_known and picture_column in PICTURE_COLUMNS


def _names_text(keys: Keys) -> bool:
    """Returns whether the keys name any column of text."""
    return bool(keys.keys() - {"image_column", "header"})


def _recognized_columns(table: Table) -> tuple[str, ...]:
    """Returns the columns of a conversation that the reader recognizes by their names, if any."""
    shapes = Shapes(DataSpec()).matching(table.examples)
    return shapes[0] if shapes and shapes[0] != ("text",) else ()


def _of_chats(table: Table, keys: Keys) -> ColumnChoice:
    """Adds the column of messages to the keys, unless it is named already or has a usual name."""
    chats = [column.name for column in table.columns if column.holds_chats]
    if _names_text(keys) or _recognized_columns(table) or not chats:
        return ColumnChoice(keys)
    return ColumnChoice({"messages_column": chats[0], **keys}, is_clear=len(chats) == 1)


def _of_table(table: Table, picture_columns: Sequence[str], named: Keys) -> ColumnChoice:
    """Completes the keys with the columns of the answer and, if there is one, the question."""
    properties = set(filter(_PICTURE_PROPERTY.fullmatch, table.examples))
    left_out = {*picture_columns, *properties.difference(names_in(named))}
    rows = [{name: row[name] for name in row if name not in left_out} for row in table.rows]
    texts = Table(rows, about_pictures=True)
    choice = choose_about_pictures(texts, _recognized_columns(texts), named)
    answers = names_under("completion_column", choice.keys)
    if "prompt_column" in choice.keys or not answers:
        return choice
    return replace(choice, question=_question_for(answers[0], table))


def _question_for(answer: str, table: Table) -> str:
    if _CAPTION.fullmatch(answer):
        return DEFAULT_QUESTION
    repeats = any(column.name == answer and column.repeats for column in table.columns)
    return LABEL_QUESTION if repeats or CLASS_NAME.fullmatch(answer) else DEFAULT_QUESTION


def _picture_sample(file: FileSample) -> _PictureSample:
    """Describes the pictures in a file's sample. Faults are left for the reader to report."""
    rows = []
    for row in file.rows:
        with suppress(RowError):
            rows.append(_described(row.cells))
    columns = _picture_columns(rows)
    table = Table([row.cells for row in rows])
    urls = {name for name in columns if is_url(table.examples[name])}
    columns.sort(key=lambda name: (name in urls, name not in PICTURE_COLUMNS))
    return _PictureSample(table, columns, urls, any(row.has_parts for row in rows))


def _described(row: Cells) -> _PictureRow:
    is_chat = any(map(holds_messages, row.values()))
    placement = Placement()
    cells: Cells = {}
    picture_columns = []
    for name, cell in row.items():
        # The usual column of a chat counts in any form, such as URLs without an ending.
        picture = _first_picture(cell, is_expected=is_chat and name in PICTURE_COLUMNS)
        if picture is None:
            cells[name] = with_class_names(placement.tagged(cell))
        else:
            cells[name] = picture[:EXAMPLE_CHARACTERS_MAX]
            picture_columns.append(name)
    return _PictureRow(cells, picture_columns, placement.has_parts)


def _first_picture(cell: JsonValue, *, is_expected: bool) -> str | None:
    """Returns the path or URL of a cell's first picture, or a note for one that is embedded."""
    try:
        references = listed_references(cell)
    except RowError:  # It is a text that merely begins like a list.
        return None
    first = unwrapped(references[0]) if references else None
    if isinstance(first, str) and first.strip() and (is_expected or looks_like_picture(first)):
        return str(first)
    return None


def _picture_columns(rows: Sequence[_PictureRow]) -> list[str]:
    """Returns the columns in which most of the filled cells are pictures."""
    counts = Counter(name for row in rows for name in row.picture_columns)
    filled = Counter(name for row in rows for name, cell in row.cells.items() if not is_blank(cell))
    return [name for name, count in counts.items() if 2 * count > filled[name]]
